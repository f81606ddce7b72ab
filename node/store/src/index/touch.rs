//! Uses and lease renewals of the blobs in the index.

use std::sync::atomic::Ordering::Relaxed;

use weir_core::{
    Digest,
    blob::{Lease, Recency},
};

use super::{Index, Shard, shard_of};
use crate::{
    layout::checkpoint::SHARDS,
    lease_state::{
        AtomicLeaseState, DEMOTION_SECONDS, LeaseGrant, LeaseState, Moment, Renewal, Source,
        Unsaved,
    },
};

/// The value of `marks_lost_until` when marks were lost and the node's last retention pass is not
/// known yet.
const UNKNOWN: u32 = u32::MAX;

/// Maximum number of lookups per acquisition of a shard's lock. Writers wait for the lock, and a
/// client may send only digests of one shard.
const LOOKUPS_PER_LOCK: usize = 1_024;

/// The result of using a blob or renewing its lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Touch {
    Absent,
    Present,
    /// The blob is stored, and its lease or mark must be written to disk to survive a crash.
    Renewed(Renewal),
}

impl Touch {
    pub(crate) fn is_present(self) -> bool {
        self != Self::Absent
    }

    /// Returns the renewal that has to be written to disk, if any.
    pub(crate) fn renewal(self) -> Option<Renewal> {
        match self {
            Self::Absent | Self::Present => None,
            Self::Renewed(renewal) => Some(renewal),
        }
    }
}

impl Index {
    fn set_lease_floor(&self, end: u32) {
        self.lease_floor.store(end, Relaxed);
    }

    /// Restores the lease floor of a checkpoint that was written at `time`. If the floor had not
    /// expired by then, the marks lost in a crash may still be missing.
    pub(crate) fn restore_lease_floor(&self, end: u32, time: u32) {
        self.set_lease_floor(end);
        if end > time {
            self.marks_lost_until.store(UNKNOWN, Relaxed);
        }
    }

    /// Records a crash that lost the earlier leases and marks. Every blob then counts as leased for
    /// one full lease, and as retained until a retention pass has ended.
    pub(crate) fn set_crashed(&self, time: u32) {
        self.crashed.store(time, Relaxed);
        self.marks_lost_until.store(UNKNOWN, Relaxed);
        self.set_lease_floor(self.grant(time).min_end);
    }

    /// Returns `true` if this start has found the earlier leases unknown.
    pub(crate) fn has_crashed(&self) -> bool {
        self.crashed.load(Relaxed) > 0
    }

    /// Sets the lease that uploads and reads grant. Existing leases are unchanged, but leases lost
    /// in a crash are assumed to have this length.
    pub(crate) fn set_lease(&self, lease: Lease) {
        self.lease_seconds.store(lease.seconds, Relaxed);
        let crashed = self.crashed.load(Relaxed);
        if crashed > 0 {
            self.set_lease_floor(self.grant(crashed).min_end);
        }
    }

    /// Returns the lease that an upload or a read grants at `time`.
    pub(crate) fn grant(&self, time: u32) -> LeaseGrant {
        LeaseGrant::of(time, self.lease_seconds.load(Relaxed))
    }

    /// Returns the store time until which every blob counts as leased. While marks are lost, it
    /// advances with `now`.
    pub(crate) fn lease_floor(&self, now: u32) -> u32 {
        let floor = self.lease_floor.load(Relaxed);
        if self.has_lost_marks() {
            floor.max(self.grant(now).min_end)
        } else {
            floor
        }
    }

    /// Sets the latest retention pass whose marks have all reached this node. Blobs marked only by
    /// earlier passes become evictable. Returns `true` if the value changed.
    pub(crate) fn set_pass(&self, pass: u32) -> bool {
        let lost = &self.marks_lost_until;
        if lost.load(Relaxed) == UNKNOWN {
            // Marks also arrive with pushes and replicas, even before the first pass has ended.
            lost.store(pass + 1, Relaxed);
        }
        if pass >= lost.load(Relaxed) {
            lost.store(0, Relaxed);
        }
        self.pass.swap(pass, Relaxed) != pass
    }

    /// Returns `true` if marks were lost in a crash and no retention pass has restored them yet.
    pub(crate) fn has_lost_marks(&self) -> bool {
        (1..UNKNOWN).contains(&self.marks_lost_until.load(Relaxed))
    }

    /// Returns `true` if a retention pass has ever marked a blob in this store.
    pub(crate) fn has_marks(&self) -> bool {
        self.has_marks.load(Relaxed)
    }

    pub(super) fn note_mark(&self, pass: u32) {
        if pass > 0 {
            self.has_marks.store(true, Relaxed);
        }
    }

    /// Returns the `Moment` that combines the store time `now` with the current retention pass.
    pub(crate) fn moment(&self, now: u32) -> Moment {
        let pass = self.pass.load(Relaxed);
        Moment { now, pass }
    }

    /// Marks the blob as used, if it is stored, and extends its lease.
    pub(crate) fn touch(&self, digest: &Digest, now: u32, grant: LeaseGrant) -> Touch {
        self.change(digest, |lease_state| Unsaved {
            lease_end: use_blob(lease_state, now, grant),
            pass: 0,
        })
    }

    /// Applies a lease to each of the blobs that is stored, as a use, as a retention mark, or as
    /// both. Returns the indices of the missing blobs in ascending order, and the renewals to write
    /// to disk.
    ///
    /// Each shard is locked once for many blobs. With one lock acquisition per blob, the cores
    /// would spend their time passing the lock between their caches.
    pub(crate) fn lease_all(
        &self,
        digests: &[Digest],
        lease: Lease,
        now: u32,
    ) -> (Vec<u32>, Vec<Renewal>) {
        self.note_mark(lease.pass);
        let grant = lease.is_use().then(|| LeaseGrant::of(now, lease.seconds));
        let change = |lease_state: &AtomicLeaseState| Unsaved {
            lease_end: grant.map_or(0, |grant| match lease.recency {
                Recency::Refresh => use_blob(lease_state, now, grant),
                Recency::Keep | Recency::Demote => lease_state.extend_lease(grant),
            }),
            pass: match lease.pass {
                0 => 0,
                pass => lease_state.mark_retained(pass),
            },
        };
        let mut missing = Vec::new();
        let mut renewed = Vec::new();
        let by_shard = in_shard_order(digests);
        let shard_at = |index: &u32| shard_of(&digests[*index as usize].hash);
        let shards = by_shard.chunk_by(|one, other| shard_at(one) == shard_at(other));
        for indices in shards.flat_map(|indices| indices.chunks(LOOKUPS_PER_LOCK)) {
            let shard = self.read(shard_at(&indices[0]));
            for index in indices {
                let digest = &digests[*index as usize];
                self.count_new_mark(&shard, digest, lease.pass);
                match self.change_in(&shard, digest, change) {
                    Touch::Absent if !digest.is_empty_blob() => missing.push(*index),
                    here => renewed.extend(here.renewal()),
                }
            }
        }
        missing.sort_unstable();
        (missing, renewed)
    }

    /// Moves a blob's last use [`DEMOTION_SECONDS`] into the past, and returns its new state.
    /// Returns `None` if the blob is absent, retained, or already that old.
    pub(crate) fn demote(&self, digest: &Digest, now: u32) -> Option<LeaseState> {
        let shard = self.read(shard_of(&digest.hash));
        let lease_state = self.find_lease_state(&shard, digest)?;
        let before = lease_state.load();
        let seconds = before
            .last_use()
            .saturating_sub(now.saturating_sub(DEMOTION_SECONDS));
        (seconds > 0 && !self.moment(now).is_valid_mark(before.pass)).then(|| {
            lease_state.age(before.last_use(), seconds);
            lease_state.load()
        })
    }

    /// Renews the lease of a blob that was uploaded again, if it is stored.
    pub(crate) fn renew(&self, digest: &Digest, source: Source, now: u32) -> Touch {
        match source {
            Source::Put(seconds) => self.touch(digest, now, self.grant(now).at_most(now, seconds)),
            Source::Adopted(LeaseState {
                lease_end, pass, ..
            }) => {
                self.note_mark(pass);
                self.change(digest, |lease_state| Unsaved {
                    lease_end: lease_state.extend_lease(LeaseGrant::until(lease_end)),
                    pass: lease_state.mark_retained(pass),
                })
            }
        }
    }

    fn change(&self, digest: &Digest, change: impl FnOnce(&AtomicLeaseState) -> Unsaved) -> Touch {
        self.change_in(&self.read(shard_of(&digest.hash)), digest, change)
    }

    fn change_in(
        &self,
        shard: &Shard,
        digest: &Digest,
        change: impl FnOnce(&AtomicLeaseState) -> Unsaved,
    ) -> Touch {
        match self.find_lease_state(shard, digest).map(change) {
            None => Touch::Absent,
            Some(unsaved) if unsaved.is_any() => Touch::Renewed(Renewal {
                digest: *digest,
                unsaved,
            }),
            Some(_) => Touch::Present,
        }
    }

    /// Records that these leases and marks have been written to disk.
    pub(crate) fn leases_saved(&self, renewals: &[Renewal]) {
        for Renewal { digest, unsaved } in renewals {
            let shard = self.read(shard_of(&digest.hash));
            if let Some(lease_state) = self.find_lease_state(&shard, digest) {
                lease_state.saved(*unsaved);
            }
        }
    }

    /// Returns the last use, lease and retention mark of a blob.
    pub(crate) fn lease_state(&self, digest: &Digest) -> Option<LeaseState> {
        let shard = self.read(shard_of(&digest.hash));
        self.find_lease_state(&shard, digest)
            .map(AtomicLeaseState::load)
    }
}

/// Records a use of a blob. Returns the expiry of its lease if that is not on disk yet, and
/// otherwise 0.
fn use_blob(lease_state: &AtomicLeaseState, now: u32, grant: LeaseGrant) -> u32 {
    lease_state.touch(now);
    lease_state.extend_lease(grant)
}

/// Returns the indices of `digests` sorted by shard, using a counting sort.
fn in_shard_order(digests: &[Digest]) -> Vec<u32> {
    let mut next = [0; SHARDS];
    for digest in digests {
        next[shard_of(&digest.hash)] += 1;
    }
    let mut start = 0;
    for place in &mut next {
        start += std::mem::replace(place, start);
    }
    let mut order = vec![0; digests.len()];
    for (index, digest) in (0..).zip(digests) {
        let place = &mut next[shard_of(&digest.hash)];
        order[*place] = index;
        *place += 1;
    }
    order
}
