//! Cache of the cluster state on disk, for the time before refs are open.
//!
//! It is small and read at once, while the refs beside it may take minutes to be
//! opened or rebuilt: until then blobs are served by it.
//!
//! Invariant: a new epoch is durable here before anybody on this node sees it. So
//! a node that was killed never goes back behind an epoch from which it gave an
//! account of its blobs, and takes no write under an older one. The same holds for the
//! cluster version: before anything is written in a new format, the file tells programs that
//! do not know it. And for a purge, whose blob must not be served after a restart. All else follows
//! in the background: entries would wait for the disk at each change.

use std::{io, path::Path, sync::Arc};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use weir_core::disk::{Disk, read_exact_at, replace_file};
use weir_state::{ClusterState, ClusterVersion};

use crate::raft::{
    Divergence,
    codec::{decode, encode},
};

const NAME: &str = "agreed";
/// Version of the file format: version, checksum, [`CommittedState`].
const VERSION: u8 = 1;
const PREFIX_BYTES: usize = 5;

/// The newest cluster state that this node has seen, in memory and on disk, from
/// the start of the process on. Clones share it.
#[derive(Clone, Default)]
pub struct StateCache {
    pub(crate) state: watch::Sender<Arc<ClusterState>>,
    /// A blocking mutex: held while a small file is written, by threads that may block.
    published: Arc<Mutex<Published>>,
    /// Index that the file follows from.
    written: Arc<Mutex<u64>>,
}

#[derive(Clone, Copy, Default)]
struct Published {
    /// Index of the entry that the state follows from.
    index: u64,
    /// `true` once another cache publishes the state.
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
    /// Reads the cached state; an empty one if the node is new or the file is
    /// damaged. Fails if the cluster has a version that this program does not support.
    pub fn load(disk: &dyn Disk) -> io::Result<Self> {
        Ok(match read(disk) {
            Ok(CommittedState { index, state }) => Self {
                state: watch::Sender::new(Arc::new(state)),
                published: Published::at(index),
                written: Arc::new(Mutex::new(index)),
            },
            Err(error) if error.kind() == io::ErrorKind::Unsupported => return Err(error),
            Err(error) => {
                if error.kind() != io::ErrorKind::NotFound {
                    tracing::warn!(%error, "the cached cluster state cannot be read; blobs wait until refs are open");
                }
                Self::default()
            }
        })
    }

    /// Publishes the leader's state in place of one that has diverged from it, although that may be
    /// a step back. Returns the cache for the next start of Raft: this one accepts nothing any more.
    /// Blocks.
    #[must_use]
    pub fn supersede(&self, divergence: &Divergence) -> Self {
        let CommittedState { index, state } = CommittedState::clone(&divergence.agreed);
        self.published.lock().is_superseded = true;
        self.state.send_replace(Arc::new(state));
        Self {
            state: self.state.clone(),
            published: Published::at(index),
            written: Arc::default(),
        }
    }

    /// Publishes the state as of an entry, unless a newer one was published: after a
    /// start entries are applied again. Blocks where a new epoch begins, to write it
    /// down.
    pub(crate) fn publish(&self, disk: &dyn Disk, index: u64, state: &Arc<ClusterState>) {
        let mut published = self.published.lock();
        if index < published.index || published.is_superseded {
            return;
        }
        published.index = index;
        let before = self.state.borrow().clone();
        if Arc::ptr_eq(&before, state) || before == *state {
            return;
        }
        let epoch = |state: &ClusterState| state.epochs.last().map(|plan| plan.epoch);
        let is_purge = before.blob_purges.latest() != state.blob_purges.latest();
        if epoch(&before) != epoch(state) || before.version != state.version || is_purge {
            self.write_file(disk, index, state);
        }
        self.state.send_replace(Arc::clone(state));
    }

    /// Writes the newest state to the file. Blocks.
    pub(crate) fn persist(&self, disk: &dyn Disk) {
        let published = self.published.lock();
        if published.is_superseded {
            return;
        }
        let (index, state) = (published.index, self.state.borrow().clone());
        drop(published);
        self.write_file(disk, index, &state);
    }

    fn write_file(&self, disk: &dyn Disk, index: u64, state: &ClusterState) {
        let mut written = self.written.lock();
        if index < *written {
            return;
        }
        match write(disk, index, state) {
            Ok(()) => *written = index,
            Err(error) => {
                tracing::warn!(%error, "the cluster state cannot be cached on disk");
                // Better none than an older one.
                let forgotten = disk.remove(Path::new(NAME));
                let _ = forgotten.and_then(|()| disk.sync_dir(Path::new("")));
            }
        }
    }
}

/// Fails with [`io::ErrorKind::Unsupported`] if the cluster has an unsupported version.
fn read(disk: &dyn Disk) -> io::Result<CommittedState> {
    let file = disk.open(Path::new(NAME))?;
    let bytes = read_exact_at(&*file, file.len()? as usize, 0)?;
    let damaged = |what| io::Error::new(io::ErrorKind::InvalidData, what);
    match bytes.split_at_checked(PREFIX_BYTES) {
        Some(([VERSION, crc @ ..], content)) if *crc == crc32c::crc32c(content).to_le_bytes() => {
            // First, since the state of a later version may have fields that are not known here.
            if let Ok(AnyState { state }) = decode(content) {
                let supported = state.version.check();
                supported.map_err(|error| io::Error::new(io::ErrorKind::Unsupported, error))?;
            }
            decode(content).map_err(|error| damaged(error.to_string()))
        }
        _ => Err(damaged(format!("{NAME} is damaged or of another version"))),
    }
}

fn write(disk: &dyn Disk, index: u64, state: &ClusterState) -> io::Result<()> {
    let state = state.clone();
    let content = encode(&CommittedState { index, state });
    let mut bytes = vec![VERSION];
    bytes.extend(crc32c::crc32c(&content).to_le_bytes());
    bytes.extend(content);
    replace_file(disk, Path::new(NAME), &bytes)
}

impl CommittedState {
    /// The content of the cache file; none if that is missing or damaged.
    pub(crate) fn cached(disk: &dyn Disk) -> io::Result<Option<Self>> {
        match read(disk) {
            Err(error) if error.kind() == io::ErrorKind::Unsupported => Err(error),
            read => Ok(read.ok()),
        }
    }

    /// Writes the cache file of a node that does not run.
    pub(crate) fn cache(&self, disk: &dyn Disk) -> io::Result<()> {
        write(disk, self.index, &self.state)
    }
}

/// Cluster state as of a log entry: content of the cache file, and answer to nodes
/// whose own part in Raft has ended.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct CommittedState {
    /// Index of the last entry that the state follows from.
    pub(crate) index: u64,
    pub(crate) state: ClusterState,
}

/// The part of [`CommittedState`] that can be read in any cluster version.
#[derive(Serialize, Deserialize)]
pub(crate) struct AnyState {
    state: Versioned,
}

#[derive(Serialize, Deserialize)]
struct Versioned {
    version: ClusterVersion,
}

#[cfg(test)]
mod tests {
    use weir_core::{ClusterId, testing::SimDisk};
    use weir_state::testing::states::state_of;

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
        // Entries that are applied again tell nothing new.
        state_cache.publish(&disk, 5, &state(1));
        assert_eq!(published(&state_cache), Some(ClusterId(2)));
        state_cache.publish(&disk, 8, &state(3));
        assert_eq!(published(&state_cache), Some(ClusterId(3)));
        // An epoch that was seen is known to the next start.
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
        // At once, and not when the next epoch begins.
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
