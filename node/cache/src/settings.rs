//! Cluster settings that the services use, always at their latest value.

use std::sync::Arc;

use tokio::sync::watch;
use weir_core::{
    ClusterId,
    blob::{Lease, Recency},
};
use weir_metadata::{
    BlobPurges, ClusterState, ReadMode, Ref, RefFlags, RefKey, action_records::inlines_purged,
    consensus::Consensus, purges::WrittenResult, push::PushedName,
};
use weir_proto::cluster::ActionRecord;
use weir_replication::retention::RulesSource;

use super::blobs::Blobs;

/// Reads the latest cluster settings that this node has applied. Cheap to clone.
#[derive(Clone)]
pub struct ClusterSettings {
    state: watch::Receiver<Arc<ClusterState>>,
    rules: RulesSource,
}

impl ClusterSettings {
    /// Returns the settings handle of the blob service.
    pub fn of(blobs: &Blobs) -> Self {
        blobs.settings.clone()
    }

    pub fn new(consensus: &dyn Consensus) -> Self {
        let state = consensus.state();
        let rules = RulesSource::new(state.clone());
        Self { state, rules }
    }

    /// Returns the id of the cluster, or `None` until this node knows it.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.state.borrow().cluster
    }

    /// Returns the lease that reads, uploads and FindMissingBlobs grant.
    pub(crate) fn lease(&self) -> Lease {
        Lease::of(self.state.borrow().settings.lease_seconds)
    }

    /// `true` if an acknowledged blob has several copies.
    pub(crate) fn has_redundant_writes(&self) -> bool {
        let state = self.state.borrow();
        state.settings.write_quorum > 1 && state.members.len() > 1
    }

    /// Returns the lease that a push to these keys grants to its closure. The lease carries the
    /// mark of the next retention pass if a rule retains any of the keys.
    pub(crate) fn lease_of_push(&self, names: &[PushedName]) -> Lease {
        let rules = self.rules.rules();
        let mut lease = self.lease();
        if names
            .iter()
            .any(|name| rules.keep_new_with(&name.key, name.flags))
        {
            lease.pass = self.state.borrow().retention.next_pass();
        }
        // The push must not undo the demotion of its uploads.
        if names
            .iter()
            .all(|name| name.flags.contains(RefFlags::UNRETAINED))
        {
            lease.recency = Recency::Keep;
        }
        lease
    }

    /// Returns `true` if the rules make one of these names a release, whether or not there is space
    /// to retain it.
    pub(crate) fn is_release(&self, names: &[PushedName]) -> bool {
        let rules = self.rules.rules();
        let mut names = names.iter();
        names.any(|name| rules.is_release(&name.key, name.flags - RefFlags::OVER_LIMIT))
    }

    /// Returns the keys of a push, each with the protection that the retention rules give it.
    pub(crate) fn pushed_names(&self, keys: Vec<RefKey>, flags: RefFlags) -> Vec<PushedName> {
        let rules = self.rules.rules();
        let name = |key| PushedName {
            // An index-only instance cannot read artifacts, so it cannot distinguish weak keys and
            // failed builds from refs that need protection.
            protection: rules
                .protection(&key)
                .filter(|_| !self.is_index_only(&key.instance)),
            key,
            flags,
            lost: None,
        };
        keys.into_iter().map(name).collect()
    }

    /// Returns the lease that a fetch grants to the closure of a ref. It carries a retention mark
    /// as in [`Self::lease_of_push`].
    pub(crate) fn lease_of_fetch(&self, key: &RefKey, found: &Ref) -> Lease {
        self.rules.lease(key, Some(found))
    }

    /// Returns `true` if a removal of results applies to this result. `known` is the newest removal
    /// that its writer had seen.
    pub(crate) fn is_purged(&self, result: WrittenResult<'_>, known: u64) -> bool {
        self.state.borrow().purges.cover(result, known)
    }

    /// Returns the revision of the newest removal of results.
    pub(crate) fn newest_purge(&self) -> u64 {
        self.state.borrow().purges.newest()
    }

    /// Calls `read` with the list of purged blobs. State updates are blocked meanwhile, so `read`
    /// must be quick.
    pub(crate) fn with_blob_purges<T>(&self, read: impl FnOnce(&BlobPurges) -> T) -> T {
        read(&self.state.borrow().blob_purges)
    }

    /// Returns the number of the latest blob purge.
    pub(crate) fn latest_blob_purge(&self) -> u64 {
        self.with_blob_purges(BlobPurges::latest)
    }

    /// Returns `true` if a record inlines the content of a purged blob.
    pub(crate) fn inlines_purged(&self, record: &ActionRecord) -> bool {
        let state = self.state.borrow();
        if state.blob_purges.is_empty() {
            return false;
        }
        // Hashing takes too long to hold the lock.
        let owned = Arc::clone(&state);
        drop(state);
        inlines_purged(record, |hash| owned.blob_purges.contains(hash))
    }

    pub(super) fn has_archive(&self) -> bool {
        self.state.borrow().archive.is_some()
    }

    pub(super) fn relies_on_archive(&self, key: &RefKey, found: &Ref) -> bool {
        self.state.borrow().relies_on_archive(key, found)
    }

    pub(super) fn has_upstream(&self, name: &str) -> bool {
        self.state.borrow().upstreams.contains_key(name)
    }

    /// `true` if any upstream covers this instance.
    pub(super) fn has_upstream_for(&self, instance: &str) -> bool {
        let state = self.state.borrow();
        state
            .upstreams
            .values()
            .any(|upstream| upstream.covers(instance))
    }

    /// Returns the read mode of refs (`refs.reads`).
    pub(crate) fn ref_reads(&self) -> ReadMode {
        self.state.borrow().settings.ref_reads
    }

    /// Returns `true` if other servers store the blobs of an instance's refs (`refs.index_only`).
    pub(crate) fn is_index_only(&self, instance: &str) -> bool {
        self.state.borrow().settings.is_index_only(instance)
    }
}
