//! Cluster uptime: makes the idle times of blobs comparable between nodes.
//!
//! Store time stops while a node is off, so its blobs would return as young as they left, and
//! repair would copy them over the other nodes' recent ones. Each node therefore also counts the
//! seconds for which any node of its cluster has run, as its store time plus an offset. Two nodes
//! compare that count before they list blobs to each other. The one that is behind adds the
//! difference to its offset and to the idle times of its blobs. Its leases are unchanged.
//!
//! The tempting alternative is the wall clock. But retention rules expire refs by idle time, so one
//! start with the wrong year would delete them.

use std::sync::Arc;

use parking_lot::Mutex;
use weir_core::{ClusterId, Error, blob::Held};

use crate::{
    clock::Clock,
    eviction::candidates::CandidateList,
    index::Index,
    leases::{Leases, marker},
    volume::Volume,
};

/// The file that holds [`Offset`], in the format of a [`marker`].
pub(crate) const PATH: &str = "uptime";

/// Differences of up to this many seconds are left to add up, since a correction costs a
/// checkpoint.
const TOLERANCE_SECONDS: u32 = 600;

/// The number of seconds for which a store that has never counted adopts the count of other nodes,
/// without concluding that it was absent.
const FIRST_SECONDS: u32 = 3_600;

/// The difference between cluster uptime and store time.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Offset {
    /// The low [`CLUSTER_BITS`] of the ID of the cluster whose uptime is counted.
    cluster: u64,
    seconds: i64,
}

/// The number of low bits of the stored number that identify the cluster. The rest are the seconds.
const CLUSTER_BITS: u32 = 30;
const CLUSTER_MASK: u64 = (1 << CLUSTER_BITS) - 1;

#[derive(Clone, Copy, Default)]
pub(crate) struct UptimeState {
    /// `None` in a store that belongs to no cluster.
    offset: Option<Offset>,
    saved: Option<Offset>,
    /// The store time of the last comparison, or of the start. Any absence began after it.
    compared: u32,
    /// The store time until which [`FIRST_SECONDS`] applies.
    adopts_until: u32,
    /// The length of the last absence, and the latest end of a lease that was granted before it.
    absence: (u32, u32),
}

/// A store's count of the cluster uptime. See the [module](self).
pub(crate) struct Uptime {
    pub(crate) volume: Arc<Volume>,
    pub(crate) clock: Arc<Clock>,
    pub(crate) index: Arc<Index>,
    pub(crate) leases: Arc<Leases>,
    pub(crate) candidates: Arc<CandidateList>,
    /// This blocking mutex is held only to copy or change the state.
    pub(crate) state: Mutex<UptimeState>,
    /// This lock is held while blobs are aged or the file is written, by threads that may block.
    pub(crate) changing: Mutex<()>,
}

impl Uptime {
    /// Begins to count. A store that comes from another cluster has missed all of this one's
    /// uptime. Blocks.
    pub(crate) fn begin(&self, cluster: ClusterId) {
        let now = self.clock.now();
        let cluster = cluster.0 as u64 & CLUSTER_MASK;
        let saved = marker::read_at(&*self.volume.disk, PATH).ok().flatten();
        let saved = saved.map(|saved| Offset {
            cluster: saved & CLUSTER_MASK,
            seconds: saved as i64 >> CLUSTER_BITS,
        });
        let first = Offset {
            cluster,
            seconds: -i64::from(now),
        };
        let offset = saved
            .filter(|offset| offset.cluster == cluster)
            .unwrap_or(first);
        *self.state.lock() = UptimeState {
            offset: Some(offset),
            saved,
            compared: now,
            adopts_until: if saved.is_none() {
                now + FIRST_SECONDS
            } else {
                0
            },
            absence: (0, 0),
        };
        self.save(Some(offset));
    }

    /// Returns the cluster uptime in seconds, or 0 if the store does not count it.
    pub(crate) fn seconds(&self) -> u32 {
        let offset = self.state.lock().offset;
        let seconds = offset.map_or(0, |offset| i64::from(self.clock.now()) + offset.seconds);
        seconds.clamp(0, u32::MAX.into()) as u32
    }

    /// Returns `true` if this store must [catch up](Self::catch_up) with another node's count.
    pub(crate) fn is_behind(&self, other: u32) -> bool {
        let is_behind = other.saturating_sub(self.seconds()) > TOLERANCE_SECONDS;
        if !is_behind && other > 0 {
            self.state.lock().compared = self.clock.now();
        }
        is_behind
    }

    /// Adopts another node's count, and ages the blobs by the time that this store has missed.
    /// Blocks.
    pub(crate) fn catch_up(&self, other: u32) {
        let _changing = self.changing.lock();
        let missed = other.saturating_sub(self.seconds());
        let mut state = *self.state.lock();
        let Some(offset) = state.offset.as_mut().filter(|_| missed > TOLERANCE_SECONDS) else {
            return;
        };
        offset.seconds += i64::from(missed);
        let left = std::mem::replace(&mut state.compared, self.clock.now());
        if left < state.adopts_until {
            *self.state.lock() = state;
            return self.save(state.offset);
        }
        tracing::info!(
            seconds = missed,
            "the cluster ran without this node; its blobs count as that much older"
        );
        self.index.each_lease_state(|state| state.age(left, missed));
        self.index.counts().age(left, missed);
        self.candidates.rank_all();
        state.absence = (
            missed,
            self.index.grant(left).full.min(left.saturating_add(missed)),
        );
        *self.state.lock() = state;
        // Only a checkpoint from a later second overrides the uses in the lease journal.
        self.leases.state.request_checkpoint_after(left);
    }

    /// Clears the leases in a listing that ended during this store's absence. They still protect
    /// its own copies, but no longer oblige other nodes to accept one.
    pub(crate) fn hide_ended_leases(&self, blobs: &mut [Held], now: u32) {
        let (missed, last_end) = self.state.lock().absence;
        // Until lost marks are restored, the reported leases stand in for them.
        if now < last_end && !self.index.has_lost_marks() {
            let has_ended = |held: &&mut Held| {
                held.idle_seconds >= missed && held.lease_seconds <= last_end - now
            };
            blobs
                .iter_mut()
                .filter(has_ended)
                .for_each(|held| held.lease_seconds = 0);
        }
    }

    /// Returns `true` if blobs were aged since the last checkpoint.
    pub(crate) fn needs_checkpoint(&self) -> bool {
        let state = self.state.lock();
        state.offset != state.saved
    }

    /// Runs `write`, which writes a whole checkpoint, and then saves the offset that its ages
    /// include. After an earlier crash, the next start ages the blobs again.
    pub(crate) fn with_checkpoint<T>(
        &self,
        write: impl FnOnce() -> Result<T, Error>,
    ) -> Result<T, Error> {
        let UptimeState { offset, saved, .. } = *self.state.lock();
        let written = write()?;
        if offset != saved {
            let _changing = self.changing.lock();
            self.save(offset);
        }
        Ok(written)
    }

    fn save(&self, offset: Option<Offset>) {
        let Some(Offset { cluster, seconds }) =
            offset.filter(|_| offset != self.state.lock().saved)
        else {
            return;
        };
        match marker::write_at(
            &*self.volume.disk,
            PATH,
            (seconds << CLUSTER_BITS) as u64 | cluster,
        ) {
            Ok(()) => self.state.lock().saved = offset,
            // The next checkpoint tries again.
            Err(error) => tracing::info!(%error, "cannot save the cluster uptime"),
        }
    }
}
