use std::collections::BTreeMap;

use super::*;
use crate::lease_state::{LeaseState, Moment};

/// The size of each candidate in bytes.
const BYTES: u64 = 100;

/// The blobs of a candidate, each with its size and lease state.
type Blobs = Vec<(u64, LeaseState)>;

/// An in-memory source of candidates that counts how often they are loaded.
struct Held {
    candidates: BTreeMap<CandidateId, Blobs>,

    loads: usize,
    moment: Moment,
}

impl CandidateSource for Held {
    fn load(&mut self, id: CandidateId) -> Option<Candidate> {
        self.loads += 1;

        let mut candidate = Candidate::new(BYTES);
        for (bytes, lease_state) in self.candidates.get(&id)? {
            candidate.count(*bytes, *lease_state, self.moment);
        }
        Some(candidate)
    }
}

fn cold(bytes: u64, access: u32) -> (u64, LeaseState) {
    leased(bytes, access, 0)
}

fn leased(bytes: u64, access: u32, lease_end: u32) -> (u64, LeaseState) {
    let pass = 0;
    let lease_state = LeaseState {
        access,
        lease_end,
        pass,
    };
    (bytes, lease_state)
}

fn retained(bytes: u64, access: u32, pass: u32) -> (u64, LeaseState) {
    let (bytes, lease_state) = cold(bytes, access);
    (
        bytes,
        LeaseState {
            pass,
            ..lease_state
        },
    )
}

fn file(id: u8) -> CandidateId {
    CandidateId::File([id; 16], 0)
}

/// Builds an eviction order and a candidate source. Each candidate is given with the last use that
/// it was written with.
fn store(candidates: &[(CandidateId, u32, Blobs)]) -> (EvictionOrder, Held) {
    let mut order = EvictionOrder::default();
    let mut held = Held {
        candidates: BTreeMap::new(),

        loads: 0,
        moment: Moment { now: 0, pass: 0 },
    };
    for (id, last_use, blobs) in candidates {
        let ends = blobs.iter().map(|(_, blob)| blob.protected_until());
        order.add((*last_use, *id), ends.min().unwrap_or(0));
        held.candidates.insert(*id, blobs.clone());
    }
    (order, held)
}

/// Plans an eviction at the given time, and removes its victims.
fn evict(
    order: &mut EvictionOrder,
    held: &mut Held,
    now: u32,
    bytes: u64,
    before: u32,
) -> Vec<CandidateId> {
    held.moment.now = now;
    let plan = order.plan(
        Demand {
            bytes,
            before,
            only_segments: false,
        },
        now,
        held,
    );
    let victims = plan.victims.iter().map(|(rank, _)| {
        order.remove(rank);
        held.candidates.remove(&rank.1);
        rank.1
    });
    victims.collect()
}

const ALL: u32 = u32::MAX;

#[test]
fn the_least_recently_used_goes_first_and_no_more_than_is_needed() {
    let segment = CandidateId::Segment;
    let candidates = [
        (segment(1), 30, vec![cold(BYTES, 30)]),
        (file(2), 10, vec![cold(BYTES, 10)]),
        (segment(3), 20, vec![cold(BYTES, 20)]),
    ];
    let (mut order, mut held) = store(&candidates);
    assert_eq!(evict(&mut order, &mut held, 50, 0, ALL), []);
    assert_eq!(evict(&mut order, &mut held, 50, 1, ALL), [file(2)]);
    let both = evict(&mut order, &mut held, 50, 101, ALL);
    assert_eq!(both, [segment(3), segment(1)]);
}

#[test]
fn space_for_an_old_blob_is_made_by_older_ones_only() {
    for (before, freed) in [(10, 0), (11, 1), (20, 1), (21, 2), (31, 3)] {
        let (mut order, mut held) = store(&[
            (file(1), 10, vec![cold(BYTES, 10)]),
            // Used since it was written.
            (file(2), 5, vec![cold(BYTES, 20)]),
            (CandidateId::Segment(3), 30, vec![cold(BYTES, 30)]),
        ]);
        let gone = evict(&mut order, &mut held, 50, 1_000, before);
        assert_eq!(gone.len(), freed, "before {before}");
    }
}

#[test]
fn what_is_leased_stays_whatever_is_needed_and_goes_in_its_time() {
    let (mut order, mut held) = store(&[
        (CandidateId::Segment(1), 1, vec![leased(BYTES, 1, 60)]),
        (file(2), 2, vec![leased(BYTES, 2, 70)]),
        // Frees too little to be worth evicting until the second lease expires.
        (
            CandidateId::Segment(3),
            3,
            vec![leased(2, 3, 55), leased(97, 3, 80), cold(1, 3)],
        ),
    ]);
    for (now, gone) in [
        (50, vec![]),
        (59, vec![]),
        (60, vec![CandidateId::Segment(1)]),
        (79, vec![file(2)]),
        (80, vec![CandidateId::Segment(3)]),
    ] {
        let victims = evict(&mut order, &mut held, now, 1_000, ALL);
        assert_eq!(victims, gone, "at {now}");
    }
}

#[test]
fn a_use_after_the_write_postpones_eviction() {
    let (mut order, mut held) = store(&[
        (file(1), 5, vec![cold(BYTES, 12)]),
        (CandidateId::Segment(2), 9, vec![cold(BYTES, 9)]),
        (CandidateId::Segment(3), 6, vec![cold(10, 6), cold(90, 20)]),
        (file(4), 15, vec![cold(BYTES, 15)]),
    ]);
    let mut next = || evict(&mut order, &mut held, 50, 50, ALL);
    assert_eq!(next(), [CandidateId::Segment(2)]);
    assert_eq!(next(), [file(1)]);
    assert_eq!(next(), [file(4)]);
    assert_eq!(next(), [CandidateId::Segment(3)]);
}

#[test]
fn segments_that_yield_little_wait_until_there_is_nothing_better() {
    let (mut order, mut held) = store(&[
        (
            CandidateId::Segment(1),
            1,
            vec![leased(90, 1, 99), cold(10, 1)],
        ),
        (
            CandidateId::Segment(2),
            2,
            vec![leased(50, 2, 99), cold(50, 2)],
        ),
        (
            CandidateId::Segment(3),
            3,
            vec![leased(98, 3, 99), cold(2, 3)],
        ),
    ]);
    let first = evict(&mut order, &mut held, 50, 10, ALL);
    assert_eq!(first, [CandidateId::Segment(2)]);
    let last = evict(&mut order, &mut held, 50, 45, ALL);
    assert_eq!(last, [CandidateId::Segment(1)]);
}

/// Retained candidates are not examined again until a retention pass has ended, and then only a few
/// at a time.
#[test]
fn what_a_retention_pass_lets_go_is_found_whatever_else_it_keeps() {
    const RETAINED_COUNT: u32 = 1_000;
    let candidates = (0..RETAINED_COUNT).map(|number| {
        let pass = if number == 900 { 1 } else { 2 };
        let blobs = vec![retained(BYTES, number, pass)];
        (CandidateId::Segment(number), number, blobs)
    });
    let young = (file(1), 5_000, vec![cold(BYTES, 5_000)]);
    let candidates: Vec<_> = candidates.chain([young]).collect();
    let (mut order, mut held) = store(&candidates);
    assert_eq!(evict(&mut order, &mut held, 6_000, 1, ALL), [file(1)]);
    assert_eq!(evict(&mut order, &mut held, 6_000, 1, ALL), []);
    assert_eq!(held.loads, 1);
    held.moment.pass = 2;
    order.release();
    order.add((5_000, file(2)), 0);
    held.candidates.insert(file(2), vec![cold(BYTES, 5_000)]);
    assert_eq!(evict(&mut order, &mut held, 6_000, 1, ALL), [file(2)]);
    assert!(held.loads <= 20, "{} for one", held.loads);
    let let_go = evict(&mut order, &mut held, 6_000, 1, ALL);
    assert_eq!(let_go, [CandidateId::Segment(900)]);
    assert_eq!(evict(&mut order, &mut held, 6_000, 1_000, ALL), []);
}

/// An eviction loads few candidates, however many there are and however many of them are leased.
#[test]
fn evicting_looks_at_little_else() {
    const UNITS: u32 = 10_000;
    let candidates: Vec<_> = (0..UNITS)
        .map(|number| {
            let blobs = match number % 2 {
                0 => vec![leased(BYTES, number, 1_000_000)],
                // Its lease was extended since it was written.
                _ => vec![cold(1, number), leased(99, number, 1_000_000)],
            };
            (CandidateId::Segment(number), number, blobs)
        })
        .chain([(file(1), UNITS, vec![cold(BYTES, UNITS)])])
        .chain([(file(2), UNITS, vec![cold(BYTES, UNITS)])])
        .collect();
    let (mut order, mut held) = store(&candidates);
    assert_eq!(evict(&mut order, &mut held, UNITS, 1, ALL), [file(1)]);
    assert_eq!(held.loads, UNITS as usize / 2 + 1, "each once");
    assert_eq!(evict(&mut order, &mut held, UNITS, 1, ALL), [file(2)]);
    assert_eq!(evict(&mut order, &mut held, UNITS, 1, ALL), []);
    assert_eq!(held.loads, UNITS as usize / 2 + 2);
}

#[test]
fn units_that_went_otherwise_are_forgotten() {
    let mut order = EvictionOrder::default();
    for round in 0..100_000u32 {
        order.add((round, CandidateId::Segment(round)), round % 3);
        order.sweep(|id| *id >= CandidateId::Segment(round.saturating_sub(10)));
    }
    let ranks = order.idle.len() + order.leased.len();
    assert!(ranks <= MAX_STALE_RANKS + 30, "{ranks}");
    assert!(order.idle.contains(&(99_999, CandidateId::Segment(99_999))));
}

#[test]
fn old_garbage_beside_retained_blobs_goes_before_recent_blobs() {
    let mixed = CandidateId::Segment(1);
    for (file_use, expected, stranded) in [(2_000, file(2), 20), (8_000, mixed, 0)] {
        let (mut order, mut held) = store(&[
            (mixed, 1_000, vec![retained(80, 1_000, 1), cold(20, 1_000)]),
            (file(2), file_use, vec![cold(BYTES, file_use)]),
        ]);
        assert_eq!(evict(&mut order, &mut held, 10_000, 1, ALL), [expected]);
        assert_eq!(order.stranded_bytes(|_| true), stranded);
    }
}

#[test]
fn frequent_retention_passes_starve_no_released_candidate() {
    let candidates = (0..100).map(|number| {
        let pass = if number == 99 { 1 } else { 2 };
        (
            CandidateId::Segment(number),
            number,
            vec![retained(BYTES, number, pass)],
        )
    });
    let young = (0..10).map(|id| (file(id), 500, vec![cold(BYTES, 500)]));
    let (mut order, mut held) = store(&candidates.chain(young).collect::<Vec<_>>());
    held.moment.pass = 2;
    let mut evicted = (0..10).flat_map(|_| {
        order.release();
        evict(&mut order, &mut held, 600, 1, ALL)
    });
    assert!(evicted.any(|id| id == CandidateId::Segment(99)));
}
