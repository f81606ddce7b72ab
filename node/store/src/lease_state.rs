//! A blob's last use, lease and retention mark, which together decide when it may be evicted. Times
//! are in store time.
//!
//! A retention pass goes through all refs of the cluster and marks the blobs of those that a rule
//! or a pin retains (`weir_replication::retention`). A mark stays valid until all marks of a later
//! pass have reached this node.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use weir_core::{Digest, blob::Held};

use crate::clock::{TIME_MAX, lease_end};

/// A lease is extended by an extra 1/`SPARE_PART` of its length, so that it need not be written to
/// disk on every use.
const SPARE_PART: u32 = 4;

/// The top bit of a lease expiry or a retention mark. It is set while the value is not in the
/// journal, so that a crash would lose it.
const UNSAVED: u32 = 1 << 31;

/// The lease expiry that stands for a blob protected by a retention mark.
pub(crate) const RETAINED: u32 = u32::MAX;

/// The idle time that a demoted blob starts with. Few caches reach back as far. With more, segments
/// would be rewritten for ever smaller parts.
pub(crate) const DEMOTION_SECONDS: u32 = 90 * DAY_SECONDS;

const DAY_SECONDS: u32 = 86_400;

/// The last use, lease and retention mark of a blob in the index. It can be updated without an
/// exclusive lock.
#[derive(Debug)]
pub(crate) struct AtomicLeaseState {
    access: AtomicU32,
    lease_end: AtomicU32,
    pass: AtomicU32,
}

/// A snapshot of a blob's last use, lease and retention mark. Checkpoints store all three, and
/// records and trailers store all but the mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct LeaseState {
    /// The store time of the last use. Releases up to 1.2 stored a flag in its top bit.
    pub(crate) access: u32,
    pub(crate) lease_end: u32,
    /// The retention pass that marked the blob, or 0 for none.
    pub(crate) pass: u32,
}

/// The time and retention pass against which a lease state is evaluated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Moment {
    pub(crate) now: u32,
    /// The latest retention pass whose marks have all reached this node. Marks of earlier passes
    /// have expired.
    pub(crate) pass: u32,
}

/// The lease expiry and retention mark that still have to be written to disk. A field is 0 if there
/// is nothing to write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Unsaved {
    pub(crate) lease_end: u32,
    pub(crate) pass: u32,
}

/// The lease that a use of a blob grants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LeaseGrant {
    /// The guaranteed expiry time. An existing lease that lasts at least this long is left
    /// unchanged.
    pub(crate) min_end: u32,
    /// The new expiry time for a lease that would end before the guaranteed one. It is somewhat
    /// later, so that the lease of a frequently used blob is written to disk only occasionally.
    pub(crate) full: u32,
}

/// A lease or retention mark that was extended in memory and has to be written to disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Renewal {
    pub(crate) digest: Digest,
    pub(crate) unsaved: Unsaved,
}

impl Renewal {
    /// Returns the renewal for the retention mark that a new blob arrived with, if it has one.
    pub(crate) fn of_mark(digest: Digest, LeaseState { pass, .. }: LeaseState) -> Option<Self> {
        let unsaved = Unsaved { lease_end: 0, pass };
        (pass > 0).then_some(Self { digest, unsaved })
    }
}

/// Where a new blob comes from, which determines its initial last use and lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    /// A client's upload. It counts as used now, and gets the configured lease, limited to this
    /// many seconds.
    Put(u32),
    /// A replica from another node, with the last use and lease that it had there.
    Adopted(LeaseState),
}

impl Moment {
    /// Returns `true` if a mark from `pass` is still valid.
    pub(crate) fn is_valid_mark(self, pass: u32) -> bool {
        pass > 0 && pass >= self.pass
    }

    /// Returns `lease_state` with its retention mark cleared if the mark has expired.
    pub(crate) fn without_expired_mark(self, lease_state: LeaseState) -> LeaseState {
        let pass = if self.is_valid_mark(lease_state.pass) {
            lease_state.pass
        } else {
            0
        };
        LeaseState {
            pass,
            ..lease_state
        }
    }
}

impl Unsaved {
    pub(crate) fn is_any(self) -> bool {
        self != Self::default()
    }
}

impl LeaseState {
    /// Returns the state of a blob that was used at `access`.
    pub(crate) fn used(access: u32, lease_end: u32) -> Self {
        Self {
            access,
            lease_end,
            pass: 0,
        }
    }

    /// Returns the store time until which the blob cannot be evicted, or [`RETAINED`] if it has a
    /// retention mark.
    pub(crate) fn protected_until(self) -> u32 {
        match self.pass {
            0 => self.lease_end,
            _ => RETAINED,
        }
    }

    /// Returns `true` if a lease or a valid retention mark protects the blob.
    pub(crate) fn is_protected(self, moment: Moment) -> bool {
        self.lease_end > moment.now || moment.is_valid_mark(self.pass)
    }

    /// Returns the time since the last use, or `None` if a demotion may have moved that.
    ///
    /// No flag marks a demoted blob. But a use grants a lease, and a demotion leaves the lease where
    /// it is, so the two end up much further apart than any lease is long. A replica that arrived
    /// after its lease had ended has none to compare with.
    pub(crate) fn real_idle_seconds(self, now: u32) -> Option<u32> {
        let seconds = now.saturating_sub(self.last_use());
        let lease = self.lease_end.checked_sub(self.last_use());
        let is_ordinary = lease.is_some_and(|lease| lease < DEMOTION_SECONDS - DAY_SECONDS);
        (seconds < DEMOTION_SECONDS || is_ordinary).then_some(seconds)
    }

    /// Returns the store time of the last use.
    pub(crate) fn last_use(self) -> u32 {
        self.access & TIME_MAX
    }
}

impl LeaseGrant {
    /// Returns a grant for a lease of `lease_seconds` that starts at `now`.
    pub(crate) fn of(now: u32, lease_seconds: u32) -> Self {
        if lease_seconds == 0 {
            return Self::until(0);
        }
        let min_end = lease_end(now, lease_seconds);
        let full = min_end.saturating_add(lease_seconds / SPARE_PART);
        Self {
            min_end,
            full: full.min(TIME_MAX),
        }
    }

    /// Returns the shorter of this grant and a grant of `seconds` that starts at `now`.
    pub(crate) fn at_most(self, now: u32, seconds: u32) -> Self {
        if seconds < self.min_end.saturating_sub(now) {
            Self::of(now, seconds)
        } else {
            self
        }
    }

    /// Returns a grant that expires exactly at `lease_end`.
    pub(crate) fn until(lease_end: u32) -> Self {
        Self {
            min_end: lease_end,
            full: lease_end,
        }
    }
}

impl AtomicLeaseState {
    pub(crate) fn new(lease_state: LeaseState) -> Self {
        Self {
            access: AtomicU32::new(lease_state.last_use()),
            lease_end: AtomicU32::new(lease_state.lease_end),
            pass: AtomicU32::new(lease_state.pass),
        }
    }

    pub(crate) fn load(&self) -> LeaseState {
        LeaseState {
            access: self.access.load(Relaxed),
            lease_end: self.lease_end(),
            pass: self.pass(),
        }
    }

    /// Returns the store time of the last use.
    pub(crate) fn access(&self) -> u32 {
        self.access.load(Relaxed)
    }

    pub(crate) fn lease_end(&self) -> u32 {
        self.lease_end.load(Relaxed) & !UNSAVED
    }

    fn pass(&self) -> u32 {
        self.pass.load(Relaxed) & !UNSAVED
    }

    /// Records a use of the blob.
    pub(crate) fn touch(&self, now: u32) {
        // Even storing the same value would invalidate the entry in the other cores' caches.
        if self.access.load(Relaxed) != now {
            self.access.store(now, Relaxed);
        }
    }

    /// Extends the lease without counting as a use. Returns the lease's expiry if that is not on
    /// disk yet, and otherwise 0.
    pub(crate) fn extend_lease(&self, grant: LeaseGrant) -> u32 {
        raise(&self.lease_end, grant.min_end, grant.full)
    }

    /// Marks the blob as retained by `pass`, without counting as a use. Returns the pass if the
    /// mark is not on disk yet, and otherwise 0.
    pub(crate) fn mark_retained(&self, pass: u32) -> u32 {
        raise(&self.pass, pass, pass)
    }

    /// Removes the retention mark. Returns its pass, or 0 if there was none.
    pub(crate) fn take_mark(&self) -> u32 {
        self.pass.swap(0, Relaxed) & !UNSAVED
    }

    /// Records that the given lease expiry and retention mark are now on disk.
    pub(crate) fn saved(&self, Unsaved { lease_end, pass }: Unsaved) {
        for (number, saved) in [(&self.lease_end, lease_end), (&self.pass, pass)] {
            // If the value was raised in the meantime, it stays flagged as unsaved.
            let _ = number.compare_exchange(saved | UNSAVED, saved, Relaxed, Relaxed);
        }
    }

    /// Merges in another state, keeping the later last use, lease expiry and retention mark.
    pub(crate) fn merge(&self, lease_state: LeaseState) {
        self.access.fetch_max(lease_state.last_use(), Relaxed);
        self.lease_end
            .store(self.lease_end().max(lease_state.lease_end), Relaxed);
        self.pass.store(self.pass().max(lease_state.pass), Relaxed);
    }

    /// Moves the last use `seconds` into the past, unless it is later than `until`.
    pub(crate) fn age(&self, until: u32, seconds: u32) {
        let aged = |access: u32| (access <= until).then(|| access.saturating_sub(seconds));
        let _ = self.access.try_update(Relaxed, Relaxed, aged);
    }

    /// Follows a clock that was set back by `seconds`. The store must not be in use.
    pub(crate) fn rewind(&self, seconds: u32) {
        self.age(TIME_MAX, seconds);
        self.lease_end
            .store(self.lease_end().saturating_sub(seconds), Relaxed);
    }

    /// Returns the idle time to report to other nodes. A use before the beginning of store time
    /// counts as the oldest possible, so that it displaces nothing there.
    fn idle_seconds(&self, now: u32) -> u32 {
        match self.access() {
            0 => u32::MAX,
            access => now.saturating_sub(access),
        }
    }

    /// Returns the blob's idle time, lease and mark as reported to other nodes. Leases from before
    /// a crash may be unknown, so every blob is reported as leased until `lease_floor`, which makes
    /// its owners accept it.
    pub(crate) fn held(&self, digest: Digest, moment: Moment, lease_floor: u32) -> Held {
        let now = moment.now;
        let pass = self.pass();
        Held {
            digest,
            idle_seconds: self.idle_seconds(now),
            lease_seconds: self.lease_end().max(lease_floor).saturating_sub(now),
            pass: if moment.is_valid_mark(pass) { pass } else { 0 },
        }
    }

    /// Returns `true` if the blob has not been used, leased or marked since it was reported as
    /// `held`.
    ///
    /// The lease floor does not count as a lease here. No client requested it, and it was included
    /// in the report, so all owners hold the blob for at least that long. If it counted, a node
    /// could drop nothing for hours after each crash.
    pub(crate) fn is_unchanged_since(&self, held: &Held, moment: Moment) -> bool {
        let now = moment.now;
        let pass = self.pass();
        let idle = self.idle_seconds(now);
        let leased = self.lease_end().saturating_sub(now);
        // Allow one second of slack, because both times are rounded down to whole seconds.
        idle.saturating_add(1) >= held.idle_seconds
            && leased <= held.lease_seconds.saturating_add(1)
            && (pass <= held.pass || !moment.is_valid_mark(pass))
    }
}

impl Source {
    /// A client's upload that gets the full configured lease.
    pub(crate) const UPLOAD: Self = Self::Put(u32::MAX);

    /// Returns the source for a replica that another node reports as `held`.
    ///
    /// Unlike for a new lease, no second is added for rounding. `held` already includes it, and
    /// otherwise a lease that nodes keep reporting to each other would never expire.
    pub(crate) fn adopted(held: &Held, now: u32) -> Self {
        Self::Adopted(LeaseState {
            access: now.saturating_sub(held.idle_seconds),
            lease_end: match held.lease_seconds {
                0 => 0,
                seconds => lease_end(now, seconds - 1),
            },
            pass: held.pass,
        })
    }

    /// Returns the initial last use and lease of a blob that is stored at `now`. `grant` is the
    /// lease that a use grants at that time.
    pub(crate) fn lease_state(self, now: u32, grant: LeaseGrant) -> LeaseState {
        match self {
            Self::Put(seconds) => LeaseState {
                access: now,
                lease_end: grant.at_most(now, seconds).full,
                pass: 0,
            },
            Self::Adopted(lease_state) => lease_state,
        }
    }
}

/// Raises `number` to `full` if it is less than `min_end`. Returns the resulting value if that is
/// not on disk yet, and otherwise 0.
fn raise(number: &AtomicU32, min_end: u32, full: u32) -> u32 {
    let mut held = number.load(Relaxed);
    loop {
        let current = held & !UNSAVED;
        if current >= min_end {
            return if held == current { 0 } else { current };
        }
        match number.compare_exchange_weak(held, full | UNSAVED, Relaxed, Relaxed) {
            Ok(_) => return full,
            Err(other) => held = other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listed(idle_seconds: u32, lease_seconds: u32) -> Held {
        Held {
            digest: Digest::of(b"weir"),
            idle_seconds,
            lease_seconds,
            pass: 0,
        }
    }

    fn at(now: u32) -> Moment {
        Moment { now, pass: 0 }
    }

    fn lease_state(access: u32, lease_end: u32) -> AtomicLeaseState {
        let pass = 0;
        AtomicLeaseState::new(LeaseState {
            access,
            lease_end,
            pass,
        })
    }

    fn used(lease_state: &AtomicLeaseState, now: u32, grant: LeaseGrant) -> u32 {
        lease_state.touch(now);
        lease_state.extend_lease(grant)
    }

    #[test]
    fn an_adopted_copy_has_the_age_and_the_lease_it_had() {
        let none = LeaseGrant::until(0);
        for held in [
            listed(0, 0),
            listed(50, 0),
            listed(50, 1),
            listed(7, 10_801),
        ] {
            let adopted =
                AtomicLeaseState::new(Source::adopted(&held, 1_000).lease_state(1_000, none));
            assert_eq!(adopted.held(held.digest, at(1_000), 0), held);
            // However often the lease is reported onwards, it expires at the original time.
            let later = adopted.held(held.digest, at(1_001), 0);
            let again =
                AtomicLeaseState::new(Source::adopted(&later, 5_000).lease_state(5_000, none));
            assert_eq!(
                again.held(held.digest, at(5_000), 0).lease_seconds,
                held.lease_seconds.saturating_sub(1)
            );
        }
        let old = Source::adopted(&listed(50, 0), 20).lease_state(20, none);
        assert_eq!(old.access, 0);
    }

    #[test]
    fn a_use_or_a_longer_lease_is_noticed() {
        let held = lease_state(100, 500).held(Digest::of(b"weir"), at(300), 0);
        assert_eq!((held.idle_seconds, held.lease_seconds), (200, 200));
        for now in [300, 301, 400, 1_000] {
            assert!(
                lease_state(100, 500).is_unchanged_since(&held, at(now)),
                "{now}"
            );
        }
        let used = lease_state(100, 500);
        used.touch(310);
        assert!(!used.is_unchanged_since(&held, at(320)));
        let leased = lease_state(100, 500);
        leased.extend_lease(LeaseGrant::until(900));
        assert!(!leased.is_unchanged_since(&held, at(320)));
        // The lease floor is reported, but does not prevent dropping the copy.
        let held = lease_state(100, 500).held(Digest::of(b"weir"), at(600), 11_400);
        assert_eq!(held.lease_seconds, 10_800);
        assert!(lease_state(100, 500).is_unchanged_since(&held, at(601)));
    }

    #[test]
    fn a_lease_is_written_down_once_in_a_while_and_until_it_is() {
        let blob = lease_state(100, 0);
        let grant = |now| LeaseGrant::of(now, 400);
        assert_eq!(
            grant(100),
            LeaseGrant {
                min_end: 501,
                full: 601
            }
        );
        let saved = |lease_end| blob.saved(Unsaved { lease_end, pass: 0 });
        assert_eq!(used(&blob, 100, grant(100)), 601);
        // Each use returns the lease for writing until it is known to be on disk.
        assert_eq!(used(&blob, 150, grant(150)), 601);
        saved(601);
        assert_eq!(used(&blob, 200, grant(200)), 0);
        assert_eq!(used(&blob, 201, grant(201)), 702);
        saved(601);
        assert_eq!(used(&blob, 202, grant(202)), 702, "another was saved");
        assert_eq!(blob.lease_end(), 702);
        // A zero-length lease is not written.
        assert_eq!(used(&lease_state(0, 0), 5, LeaseGrant::of(5, 0)), 0);
    }

    #[test]
    fn a_mark_keeps_a_blob_until_a_later_pass_has_ended() {
        let blob = lease_state(100, 0);
        let is_protected = |pass| blob.load().is_protected(Moment { now: 500, pass });
        assert!(!is_protected(0));
        assert_eq!(blob.mark_retained(3), 3);
        assert_eq!([0, 2, 3, 4].map(is_protected), [true, true, true, false]);
        // Another node adopts the mark, unless it has expired.
        let digest = Digest::of(b"weir");
        let held = |pass| blob.held(digest, Moment { now: 500, pass }, 0);
        assert_eq!((held(3).pass, held(4).pass), (3, 0));
        let listed = held(3);
        assert!(blob.is_unchanged_since(&listed, at(500)));
        assert_eq!(blob.mark_retained(2), 3, "not on disk yet");
        blob.saved(Unsaved {
            lease_end: 0,
            pass: 3,
        });
        assert_eq!(blob.mark_retained(3), 0);
        assert_eq!(blob.mark_retained(4), 4);
        assert!(!blob.is_unchanged_since(&listed, at(500)));
        // A blob that a later pass no longer retains may be dropped.
        assert!(blob.is_unchanged_since(&listed, Moment { now: 500, pass: 5 }));
    }

    #[test]
    fn the_idle_time_of_a_demoted_blob_is_unknown() {
        let used = 400 * DAY_SECONDS;
        let lease = 3 * 3_600;
        let days = |number: u32| number * DAY_SECONDS;
        let ordinary = LeaseState::used(used, used + lease);
        assert_eq!(
            ordinary.real_idle_seconds(used + days(200)),
            Some(days(200))
        );
        for lease_end in [used + lease, 0] {
            let demoted = LeaseState::used(used - DEMOTION_SECONDS, lease_end);
            assert_eq!(demoted.real_idle_seconds(used + 60), None);
        }
        assert_eq!(
            LeaseState::used(used, 0).real_idle_seconds(used + 60),
            Some(60)
        );
    }
}
