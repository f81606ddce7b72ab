//! On-disk cache of the cluster state, used until the ref store is open.
//!
//! The cache is small and loads immediately, whereas opening or rebuilding the ref store may take
//! minutes. Blobs are served from the cached state in the meantime.
//!
//! Invariant: a new epoch is written to this cache before anything on this node sees it. A node
//! that was killed therefore never returns to an epoch older than one in which it listed its blobs,
//! and never accepts a write under such an epoch. The same applies to the cluster version, so that
//! older programs are stopped before anything is written in a new format, and to purges, whose
//! blobs must not be served after a restart. All other changes are written in the background, so
//! that applying entries does not wait for the disk.

use std::{io, path::Path, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::watch;
use weir_core::disk::Disk;
use weir_metadata::{ClusterState, freshness::Confirmation};

use super::state_file::{CommittedState, NAME, StateFile};
use crate::Divergence;

/// The newest cluster state that this node has seen, held in memory and on disk. It is available as
/// soon as the process starts. Clones share it.
#[derive(Clone, Default)]
pub struct StateCache {
    pub(crate) state: watch::Sender<Arc<ClusterState>>,
    /// When a quorum last confirmed `state`. It is not stored.
    pub(crate) confirmation: Confirmation,
    /// The log position of the published state. A blocking mutex, held on blocking threads while
    /// the cache file is written.
    published: Arc<Mutex<Published>>,
    written: Arc<Mutex<Written>>,
}

#[derive(Default)]
struct Written {
    /// Log index of the state in the cache file.
    index: u64,
    /// The cache file, unless its next write has to be a whole state.
    file: Option<StateFile>,
}

#[derive(Clone, Copy, Default)]
struct Published {
    /// Index of the last log entry that the published state reflects.
    index: u64,
    /// `true` once another `StateCache` has taken over publishing the state.
    is_superseded: bool,
}

impl Published {
    fn at(index: u64) -> Arc<Mutex<Self>> {
        Arc::new(Mutex::new(Self {
            index,
            is_superseded: false,
        }))
    }
}

impl StateCache {
    /// Loads the cached state, or an empty state if the node is new or the file is damaged. Fails
    /// if the cluster has a version that this program does not support.
    pub fn load(disk: &dyn Disk) -> io::Result<Self> {
        Ok(match CommittedState::read(disk) {
            Ok(CommittedState { index, state }) => Self {
                state: watch::Sender::new(Arc::new(state)),
                confirmation: Confirmation::default(),
                published: Published::at(index),
                written: Arc::new(Mutex::new(Written { index, file: None })),
            },
            Err(error) if error.kind() == io::ErrorKind::Unsupported => return Err(error),
            Err(error) => {
                if error.kind() != io::ErrorKind::NotFound {
                    tracing::warn!(%error, "the cached cluster state cannot be read; blob requests wait until refs are loaded");
                }
                Self::default()
            }
        })
    }

    /// Replaces a diverged state with the leader's, even if that is older. Returns the cache to use
    /// when Raft restarts; this one ignores all further updates. Blocks.
    #[must_use]
    pub fn supersede(&self, divergence: &Divergence) -> Self {
        let CommittedState { index, state } = CommittedState::clone(&divergence.agreed);
        self.published.lock().is_superseded = true;
        self.state.send_replace(Arc::new(state));
        Self {
            state: self.state.clone(),
            confirmation: self.confirmation.clone(),
            published: Published::at(index),
            written: Arc::default(),
        }
    }

    /// Publishes the state as of log entry `index`, unless a newer one has been published, which
    /// happens when entries are replayed after a restart. Blocks to write the file if the epoch,
    /// the cluster version or the latest purge has changed.
    pub(crate) fn publish(&self, disk: &dyn Disk, index: u64, state: &Arc<ClusterState>) {
        let mut published = self.published.lock();
        if index < published.index || published.is_superseded {
            return;
        }
        published.index = index;
        let before = self.state.borrow().clone();
        if before == *state {
            // An equal copy takes its place, so that the next batches only compare pointers.
            self.state.send_if_modified(|published| {
                published.clone_from(state);
                false
            });
            return;
        }
        let epoch = |state: &ClusterState| state.epochs.last().map(|plan| plan.epoch);
        let is_purge = before.blob_purges.latest() != state.blob_purges.latest();
        if epoch(&before) != epoch(state) || before.version != state.version || is_purge {
            self.write_file(disk, index, state);
        }
        self.state.send_replace(Arc::clone(state));
    }

    /// Writes the newest published state to the cache file. Blocks.
    pub(crate) fn persist(&self, disk: &dyn Disk) {
        let published = self.published.lock();
        if published.is_superseded {
            return;
        }
        let index = published.index;
        let state = self.state.borrow().clone();
        drop(published);
        self.write_file(disk, index, &state);
    }

    fn write_file(&self, disk: &dyn Disk, index: u64, state: &ClusterState) {
        let mut written = self.written.lock();
        if index < written.index {
            return;
        }
        let file = match written.file.take() {
            Some(file) => file.update(disk, index, state),
            None => StateFile::create(disk, index, state),
        };
        match file {
            Ok(file) => (written.index, written.file) = (index, Some(file)),
            Err(error) => {
                tracing::warn!(%error, "the cluster state cannot be cached on disk");
                // Having no cache file is safer than having a stale one.
                let forgotten = disk.remove(Path::new(NAME));
                let _ = forgotten.and_then(|()| disk.sync_dir(Path::new("")));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use weir_core::{ClusterId, disk::read_exact_at, testing::SimDisk};
    use weir_metadata::{ClusterVersion, testing::states::state_of};

    use super::*;

    fn state(number: u128) -> Arc<ClusterState> {
        Arc::new(ClusterState {
            cluster: Some(ClusterId(number)),
            ..ClusterState::default()
        })
    }

    #[test]
    fn a_start_knows_what_was_agreed_last_and_never_goes_back() {
        let disk = SimDisk::new();
        let state_cache = StateCache::load(&disk).unwrap();
        assert_eq!(**state_cache.state.borrow(), ClusterState::default());
        state_cache.publish(&disk, 7, &state(2));
        state_cache.persist(&disk);
        let state_cache = StateCache::load(&disk).unwrap();
        let published = |state_cache: &StateCache| state_cache.state.borrow().cluster;
        assert_eq!(published(&state_cache), Some(ClusterId(2)));
        // Replayed entries do not replace a newer state.
        state_cache.publish(&disk, 5, &state(1));
        assert_eq!(published(&state_cache), Some(ClusterId(2)));
        state_cache.publish(&disk, 8, &state(3));
        assert_eq!(published(&state_cache), Some(ClusterId(3)));
        // A published epoch survives a restart.
        state_cache.publish(&disk, 9, &state_of(&["a"], 3, 2));
        let epochs = StateCache::load(&disk)
            .unwrap()
            .state
            .borrow()
            .epochs
            .clone();
        assert_eq!(epochs.len(), 1);
    }

    #[test]
    fn a_program_does_not_start_in_a_cluster_of_a_later_version() {
        let disk = SimDisk::new();
        let state_cache = StateCache::load(&disk).unwrap();
        let version = ClusterVersion(ClusterVersion::NEWEST.0 + 1);
        let mut state = ClusterState::clone(&state(1));
        state.version = version;
        // The new version is written immediately, not only with the next epoch.
        state_cache.publish(&disk, 5, &Arc::new(state));
        let error = StateCache::load(&disk).err().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::Unsupported);
        let expected = format!("the cluster has version {version}");
        assert!(error.to_string().starts_with(&expected), "{error}");
    }

    #[test]
    fn damage_is_as_good_as_nothing() {
        let disk = SimDisk::new();
        let state_cache = StateCache::load(&disk).unwrap();
        state_cache.publish(&disk, 5, &state(1));
        state_cache.persist(&disk);
        let file = disk.open(Path::new(NAME)).unwrap();
        for at in [0, 3, file.len().unwrap() - 1] {
            let byte = read_exact_at(&*file, 1, at).unwrap()[0];
            file.write_at(&[byte ^ 1], at).unwrap();
            let state_cache = StateCache::load(&disk).unwrap();
            assert_eq!(
                **state_cache.state.borrow(),
                ClusterState::default(),
                "{at}"
            );
            file.write_at(&[byte], at).unwrap();
        }
        assert!(
            StateCache::load(&disk)
                .unwrap()
                .state
                .borrow()
                .cluster
                .is_some()
        );
    }
}
