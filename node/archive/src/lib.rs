//! The archive: stores the closures of retained refs in object storage, from which evicted blobs
//! are read back.
//!
//! ```text
//!   bucket   archive.json   the archive's id, and the cluster that may write
//!            packs/…        immutable: a table, then compressed blobs
//!            backups/…      the cluster's state
//!            probes/…       test objects of `probe`, until it has deleted them
//!
//!   leader      archiver ─► round ─► history, writer, mark, collect, saver ─► bucket
//!               saver ─► backups ─► bucket ─► audit ─► authenticity
//!   any node    read-through ─► reader ─► catalog (index, tables) ─► bucket
//! ```
//!
//! Invariants (docs/design/archive.md#rounds-and-garbage-collection):
//!
//! - A ref is recorded as archived only after its closure, and a backup that has the ref, were read
//!   back from the bucket.
//! - The listing of the bucket is the only list of packs. Everything on the nodes is a cache.
//! - A pack is deleted only after Raft has recorded it as retired, and nothing new relies on a
//!   retired pack. So a former leader's late requests do no harm.
//! - No pack or backup is written or deleted while the bucket has later history than the cluster.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod archiver;
mod audit;
pub mod authenticity;
pub mod backup_format;
pub mod backups;
pub mod bucket;
mod catalog;
mod checks;
mod clocks;
mod closures;
mod collect;
mod comparison;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod history;
mod index;
pub mod keys;
mod liveness;
mod mark;
pub mod marker;
mod notes;
mod objects;
mod outcomes;
mod pack;
mod probe;
mod queries;
mod reader;
mod round;
mod saver;
mod scrub;
mod selection;
mod tables;
#[cfg(test)]
mod tests;
pub mod verify;
mod writer;

use std::{sync::Arc, time::Duration};

use weir_core::{NodeId, background, blob::ClusterBlobs, disk::Disk, memory::MemoryShares};
use weir_metadata::{ClusterState, Ref, RefKey, consensus::Consensus, leader_loop::LeaderJob};
use weir_replication::retention::RetentionAdmin;

pub(crate) use self::reader::ArchiveReader;
pub use self::{probe::CANNOT_WRITE_BACKUPS, queries::Snapshot};
use weir_listener::spool::Spool;

/// Target size of a pack. Packs are smaller if memory is limited.
const PACK_BYTES: u64 = 64 << 20;

/// The longest pause between routine checks of the bucket. After activity they are frequent, and
/// each pause is then as long as the archive has been idle, because every request costs money.
const MAX_CHECK_PAUSE: Duration = Duration::from_secs(3_600);

/// Number of refs that are read per page.
const PAGE_REFS: usize = 2_000;

/// Dependencies of the archive on one node.
pub struct ArchiveParts {
    pub me: NodeId,
    pub consensus: Arc<dyn Consensus>,
    pub blobs: Arc<dyn ClusterBlobs>,
    pub spool: Spool,
    /// Value of `api.memory_bytes`, from which the archive's share of memory is derived.
    pub memory_bytes: u64,
}

impl ArchiveParts {
    /// Returns the archive's memory budget. The pack being written takes at most four fifths of it,
    /// and cached tables the remainder.
    fn memory_share(&self) -> u64 {
        MemoryShares::of_process(self.memory_bytes).archive
    }
}

/// The archive component of one node. It is idle until the cluster has an archive configured.
pub struct Archive {
    parts: ArchiveParts,
    retention: RetentionAdmin,
    pub reader: Arc<ArchiveReader>,
    /// Cached knowledge of the backups. This blocking mutex is never held across an await.
    backup_cache: parking_lot::Mutex<history::BackupCache>,
    /// Lock that is held while a backup is written.
    saving: tokio::sync::Mutex<()>,
    notes_changed: tokio::sync::Notify,
}

impl LeaderJob for Archive {
    fn node(&self) -> (NodeId, &dyn Consensus) {
        (self.parts.me, &*self.parts.consensus)
    }
}

impl Archive {
    pub fn new(parts: ArchiveParts) -> Arc<Self> {
        let reader = Arc::new(ArchiveReader::new(&parts));
        Arc::new(Self {
            retention: RetentionAdmin::new(Arc::clone(&parts.blobs), parts.consensus.state()),
            parts,
            reader,
            backup_cache: Default::default(),
            saving: Default::default(),
            notes_changed: Default::default(),
        })
    }

    /// Starts the background tasks, which end with the runtime. `directory` holds what the node
    /// has learned about the bucket.
    pub fn start(self: &Arc<Self>, directory: Arc<dyn Disk>) {
        if let Err(error) = self.load_notes(&*directory) {
            tracing::debug!(%error, "nothing is known about the bucket yet");
        }
        background::spawn("archive-notes", |task| {
            notes::run(Arc::clone(self), directory, task)
        });
        background::spawn("archive-catalog", |task| {
            Arc::clone(&self.reader).follow(task)
        });
        background::spawn("archive-write-check", |task| {
            probe::check_writes(Arc::clone(self), task)
        });
        background::spawn("archiver", |task| archiver::run(Arc::clone(self), task));
        background::spawn("archive-backups", |task| saver::run(Arc::clone(self), task));
        background::spawn("archive-audit", |task| audit::run(Arc::clone(self), task));
        background::spawn("archive-scrub", |task| scrub::run(Arc::clone(self), task));
        background::spawn("archive-damage", |task| {
            scrub::report_suspected_damage(Arc::clone(self), task)
        });
    }

    fn state(&self) -> Arc<ClusterState> {
        self.parts.consensus.state().borrow().clone()
    }

    /// Returns a reader that pages through the applied refs.
    pub fn pages(&self) -> Pages<'_> {
        Pages {
            consensus: &*self.parts.consensus,
            after: None,
        }
    }

    fn pack_bytes(&self) -> u64 {
        PACK_BYTES.min(self.parts.memory_share() / 5 * 4)
    }
}

/// Paging reader of the applied refs, created by [`Archive::pages`].
pub struct Pages<'a> {
    consensus: &'a dyn Consensus,
    after: Option<RefKey>,
}

impl Pages<'_> {
    pub async fn next(&mut self) -> Result<Option<Vec<(RefKey, Ref)>>, weir_core::Error> {
        let page = self.consensus.applied_refs(self.after.as_ref(), PAGE_REFS);
        let page = page.await?;
        let Some((last, _)) = page.last() else {
            return Ok(None);
        };
        self.after = Some(last.clone());
        Ok(Some(page))
    }
}
