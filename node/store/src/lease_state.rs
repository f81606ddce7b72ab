//! Last use and lease of a blob, in store time, and the retention pass that keeps it: they
//! decide when it may be evicted.
//!
//! A pass goes through all refs of the cluster and marks the blobs of those that a rule or a
//! pin keeps (`weir_replication::retention`). A mark counts until a later pass has reached
//! this node whole.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use weir_core::{Digest, blob::Held};

use crate::clock::{TIME_MAX, lease_end};

/// Part of a lease that is granted on top of it: a quarter.
const SPARE_PART: u32 = 4;

/// Top bit of a last use: the blob has a second chance.
const TOUCHED: u32 = 1 << 31;

/// Top bit of the end of a lease and of a mark: it is not in the journal yet, and a crash
/// would forget it.
const UNSAVED: u32 = 1 << 31;

/// End of the protection of what a retention pass keeps.
pub(crate) const KEPT: u32 = u32::MAX;

/// Last use and lease of a blob in the index, changed without an exclusive lock.
#[derive(Debug)]
pub(crate) struct AtomicLeaseState {
    access: AtomicU32,
    lease_end: AtomicU32,
    pass: AtomicU32,
}

/// Last use, lease and mark of a blob as values: in checkpoints and, but for the mark,
/// beside the blob on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct LeaseState {
    /// Last use, with the mark of a second chance.
    pub(crate) access: u32,
    pub(crate) lease_end: u32,
    /// Retention pass that keeps it; 0 for none.
    pub(crate) pass: u32,
}

/// The time and retention pass against which a lease state is evaluated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Moment {
    pub(crate) now: u32,
    /// Last retention pass that has reached this node whole: marks of earlier ones do not
    /// count any more.
    pub(crate) pass: u32,
}

/// Part of a lease or mark that is not on disk yet; zero for nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Unsaved {
    pub(crate) lease_end: u32,
    pub(crate) pass: u32,
}

/// Lease that a use grants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LeaseGrant {
    /// End of the lease that was promised. A lease that lasts as long is left as it
    /// is.
    pub(crate) least: u32,
    /// New end of a lease that does not. Later than `least`, so that the lease of a
    /// blob in use is written to disk now and then, and not each time.
    pub(crate) full: u32,
}

/// Lease or mark that was extended in memory and has to be written to disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Renewal {
    pub(crate) digest: Digest,
    pub(crate) unsaved: Unsaved,
}

impl Renewal {
    /// The mark of a retention pass that a new blob comes with, if any.
    pub(crate) fn of_mark(digest: Digest, LeaseState { pass, .. }: LeaseState) -> Option<Self> {
        let unsaved = Unsaved { lease_end: 0, pass };
        (pass > 0).then_some(Self { digest, unsaved })
    }
}

/// Protection of a blob from eviction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EvictionClass {
    /// Never evicted.
    Leased,
    /// Not evicted before another retention pass has ended.
    Kept,
    /// Used since it was written or since eviction last spared it: it has a second
    /// chance.
    Touched,
    Cold,
}

/// Source of a new blob: it decides the first last use and lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    /// Upload of a client: used now, and leased as agreed, for at most so many seconds.
    Put(u32),
    /// Replica from another node, with the last use and lease that it had there.
    Adopted(LeaseState),
}

impl Moment {
    /// `true` if a mark of this pass counts.
    pub(crate) fn keeps(self, pass: u32) -> bool {
        pass > 0 && pass >= self.pass
    }

    /// The lease state without its mark, if that has expired.
    pub(crate) fn without_expired_mark(self, lease_state: LeaseState) -> LeaseState {
        let pass = if self.keeps(lease_state.pass) {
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
    /// Last use and lease of a blob that has a second chance.
    pub(crate) fn used(access: u32, lease_end: u32) -> Self {
        Self {
            access: access | TOUCHED,
            lease_end,
            pass: 0,
        }
    }

    /// Store time until which it cannot go, or [`KEPT`].
    pub(crate) fn protected_until(self) -> u32 {
        match self.pass {
            0 => self.lease_end,
            _ => KEPT,
        }
    }

    /// `true` if a lease or a retention pass protects it.
    pub(crate) fn is_protected(self, moment: Moment) -> bool {
        self.lease_end > moment.now || moment.keeps(self.pass)
    }

    /// Time of the last use.
    pub(crate) fn last_use(self) -> u32 {
        self.access & !TOUCHED
    }

    pub(crate) fn is_touched(self) -> bool {
        self.access & TOUCHED != 0
    }
}

impl LeaseGrant {
    /// Lease of so many seconds from `now` on.
    pub(crate) fn of(now: u32, lease_seconds: u32) -> Self {
        if lease_seconds == 0 {
            return Self::until(0);
        }
        let least = lease_end(now, lease_seconds);
        let full = least.saturating_add(lease_seconds / SPARE_PART);
        Self {
            least,
            full: full.min(TIME_MAX),
        }
    }

    /// The shorter of this lease and one of so many seconds.
    pub(crate) fn at_most(self, now: u32, seconds: u32) -> Self {
        match seconds < self.least.saturating_sub(now) {
            true => Self::of(now, seconds),
            false => self,
        }
    }

    /// Lease until exactly that time.
    pub(crate) fn until(lease_end: u32) -> Self {
        Self {
            least: lease_end,
            full: lease_end,
        }
    }
}

impl AtomicLeaseState {
    pub(crate) fn new(lease_state: LeaseState) -> Self {
        Self {
            access: AtomicU32::new(lease_state.access),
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

    /// Time of the last use.
    pub(crate) fn access(&self) -> u32 {
        self.access.load(Relaxed) & !TOUCHED
    }

    pub(crate) fn lease_end(&self) -> u32 {
        self.lease_end.load(Relaxed) & !UNSAVED
    }

    fn pass(&self) -> u32 {
        self.pass.load(Relaxed) & !UNSAVED
    }

    /// Notes a use of the blob.
    pub(crate) fn touch(&self, now: u32) {
        // Even a store of the same value would take the entry out of the other cores' caches.
        if self.access.load(Relaxed) != now | TOUCHED {
            self.access.store(now | TOUCHED, Relaxed);
        }
    }

    /// Extends the lease; counts as no use. Returns the end of the lease if that is
    /// not on disk yet, else 0.
    pub(crate) fn extend_lease(&self, grant: LeaseGrant) -> u32 {
        raise(&self.lease_end, grant.least, grant.full)
    }

    /// Has a retention pass keep the blob; counts as no use. Returns the pass if that is not
    /// on disk yet, else 0.
    pub(crate) fn keep(&self, pass: u32) -> u32 {
        raise(&self.pass, pass, pass)
    }

    /// Removes the mark; returns its pass, or 0.
    pub(crate) fn take_mark(&self) -> u32 {
        self.pass.swap(0, Relaxed) & !UNSAVED
    }

    /// Notes that these are on disk.
    pub(crate) fn saved(&self, Unsaved { lease_end, pass }: Unsaved) {
        for (number, saved) in [(&self.lease_end, lease_end), (&self.pass, pass)] {
            // A later one has to be written as well.
            let _ = number.compare_exchange(saved | UNSAVED, saved, Relaxed, Relaxed);
        }
    }

    /// Takes the later of the two last uses, leases and marks.
    pub(crate) fn merge(&self, lease_state: LeaseState) {
        if self.access() < lease_state.access & !TOUCHED {
            self.access.store(lease_state.access, Relaxed);
        }
        self.lease_end
            .store(self.lease_end().max(lease_state.lease_end), Relaxed);
        self.pass.store(self.pass().max(lease_state.pass), Relaxed);
    }

    /// Ends the second chance: from here only a new use counts.
    pub(crate) fn clear_second_chance(&self) {
        self.access.fetch_and(!TOUCHED, Relaxed);
    }

    pub(crate) fn eviction_class(&self, moment: Moment) -> EvictionClass {
        if moment.keeps(self.pass()) {
            EvictionClass::Kept
        } else if self.lease_end() > moment.now {
            EvictionClass::Leased
        } else if self.access.load(Relaxed) & TOUCHED != 0 {
            EvictionClass::Touched
        } else {
            EvictionClass::Cold
        }
    }

    /// Age and lease as reported to other nodes. Leases from before a crash may be
    /// unknown, so until `lease_floor` each blob counts as leased: owners take it
    /// then.
    pub(crate) fn held(&self, digest: Digest, moment: Moment, lease_floor: u32) -> Held {
        let (now, pass) = (moment.now, self.pass());
        Held {
            digest,
            idle_seconds: now.saturating_sub(self.access()),
            lease_seconds: self.lease_end().max(lease_floor).saturating_sub(now),
            pass: if moment.keeps(pass) { pass } else { 0 },
        }
    }

    /// `true` if nobody has used the blob, renewed its lease or had it kept since it was
    /// reported as `held`.
    ///
    /// The lease floor counts as no lease here. Nobody asked for it, and it was
    /// reported, so all owners hold the blob for at least as long; if it counted, a
    /// node could drop nothing for hours after each crash.
    pub(crate) fn is_unchanged_since(&self, held: &Held, moment: Moment) -> bool {
        let (now, pass) = (moment.now, self.pass());
        let idle = now.saturating_sub(self.access());
        let leased = self.lease_end().saturating_sub(now);
        // Times of both sides are whole seconds, rounded down.
        idle.saturating_add(1) >= held.idle_seconds
            && leased <= held.lease_seconds.saturating_add(1)
            && (pass <= held.pass || !moment.keeps(pass))
    }
}

impl Source {
    /// An upload with the whole lease.
    pub(crate) const UPLOAD: Self = Self::Put(u32::MAX);

    /// Source of a replica that another node reports as `held`.
    ///
    /// No second is added for rounding, unlike to a new lease: `held` has it, and
    /// leases that nodes report to each other again and again would never end.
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

    /// First last use and lease of a blob that is stored now, where a use grants
    /// `grant`.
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

/// Raises a number to `full` if it is less than `least`. Returns it if a crash would forget it,
/// else 0.
fn raise(number: &AtomicU32, least: u32, full: u32) -> u32 {
    let mut held = number.load(Relaxed);
    loop {
        let current = held & !UNSAVED;
        if current >= least {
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
            // Reported on and on, it ends when it would have ended.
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
        // The floor is reported, and keeps nothing from going.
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
                least: 501,
                full: 601
            }
        );
        let saved = |lease_end| blob.saved(Unsaved { lease_end, pass: 0 });
        assert_eq!(used(&blob, 100, grant(100)), 601);
        // The next use writes it as well, until it is known to be on disk.
        assert_eq!(used(&blob, 150, grant(150)), 601);
        saved(601);
        assert_eq!(used(&blob, 200, grant(200)), 0);
        assert_eq!(used(&blob, 201, grant(201)), 702);
        saved(601);
        assert_eq!(used(&blob, 202, grant(202)), 702, "another was saved");
        assert_eq!(blob.lease_end(), 702);
        // A lease of no time is not written.
        assert_eq!(used(&lease_state(0, 0), 5, LeaseGrant::of(5, 0)), 0);
    }

    #[test]
    fn a_mark_keeps_a_blob_until_a_later_pass_has_ended() {
        let blob = lease_state(100, 0);
        let class = |pass| blob.eviction_class(Moment { now: 500, pass });
        assert_eq!(class(0), EvictionClass::Cold);
        assert_eq!(blob.keep(3), 3);
        assert_eq!([0, 2, 3].map(class), [EvictionClass::Kept; 3]);
        assert_eq!(class(4), EvictionClass::Cold);
        // Another node takes the mark over, unless it counts no more.
        let digest = Digest::of(b"weir");
        let held = |pass| blob.held(digest, Moment { now: 500, pass }, 0);
        assert_eq!((held(3).pass, held(4).pass), (3, 0));
        let listed = held(3);
        assert!(blob.is_unchanged_since(&listed, at(500)));
        assert_eq!(blob.keep(2), 3, "not on disk yet");
        blob.saved(Unsaved {
            lease_end: 0,
            pass: 3,
        });
        assert_eq!(blob.keep(3), 0);
        assert_eq!(blob.keep(4), 4);
        assert!(!blob.is_unchanged_since(&listed, at(500)));
        // What a later pass has let go of may be dropped.
        assert!(blob.is_unchanged_since(&listed, Moment { now: 500, pass: 5 }));
    }
}
