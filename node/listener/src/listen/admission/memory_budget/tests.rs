//! Protects: callers share a budget evenly, and what clients hold never blocks the node's work.

use futures::{FutureExt, future::BoxFuture};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::*;
use crate::listen::admission::{
    Limits,
    tests::{OPEN, call_of},
};

const MIB: u64 = 1 << 20;

fn budget(mib: u64) -> MemoryBudget {
    MemoryBudget::new(mib * MIB, u64::MAX, Duration::from_secs(60))
}

/// Returns the budget handles of callers with these host numbers. Hosts from 100 upwards are
/// guests.
fn shares<const N: usize>(budget: &MemoryBudget, hosts: [u8; N]) -> [Share; N] {
    let limits = Limits::new(&Default::default());
    hosts.map(|host| budget.share(Some(call_of(&limits, host, OPEN).0.call())))
}

/// Starts to acquire a permit, and returns the pending future.
fn waiting(share: &Share, bytes: u64) -> BoxFuture<'static, Result<MemoryPermit, Overloaded>> {
    let share = share.clone();
    let mut wait = async move { share.acquire(bytes).await }.boxed();
    assert!((&mut wait).now_or_never().is_none(), "it does not wait");
    wait
}

fn take_all(share: &Share, bytes: u64) -> Vec<MemoryPermit> {
    std::iter::from_fn(|| share.try_acquire(bytes)).collect()
}

#[tokio::test(start_paused = true)]
async fn the_caller_who_holds_least_is_next_and_small_calls_wait_for_no_bulk() {
    let budget = budget(64);
    let [greedy, second, polite] = shares(&budget, [1, 2, 3]);
    let mut held = take_all(&greedy, MIB);
    assert_eq!(held.len(), 49, "it leaves an eighth of the lane");
    let _rest = take_all(&second, MIB);
    let mut queue: Vec<_> = (0..100).map(|_| waiting(&greedy, MIB)).collect();
    let last = waiting(&polite, MIB);
    assert!(greedy.try_acquire(SMALL_BYTES).is_some());
    held.pop();
    assert!(
        queue
            .iter_mut()
            .all(|future| future.now_or_never().is_none())
    );
    assert!(last.now_or_never().is_some());
}

#[tokio::test(start_paused = true)]
async fn what_clients_keep_leaves_room_for_work_and_for_other_clients() {
    let budget = budget(64);
    let [first, second, worker] = shares(&budget, [1, 2, 3]);
    let reserved: Vec<_> = std::iter::from_fn(|| first.try_reserve(MIB)).collect();
    assert_eq!(reserved.len(), 28);
    let more: Vec<_> = std::iter::from_fn(|| second.try_reserve(MIB)).collect();
    assert_eq!(more.len(), 3);
    let mut whole = worker
        .try_acquire(u64::MAX)
        .expect("an oversized call runs alone");
    assert!(!whole.try_reserve() && first.try_acquire(MIB).is_none());
}

#[tokio::test(start_paused = true)]
async fn guests_from_many_addresses_get_half_of_what_others_want_too() {
    let budget = budget(64);
    let [known, guests @ ..] = shares(
        &budget,
        std::array::from_fn::<_, 101, _>(|number| 99 + number as u8),
    );
    let reserved: Vec<_> = guests
        .iter()
        .filter_map(|share| share.try_reserve(MIB))
        .collect();
    assert_eq!(reserved.len(), 16);
    drop(reserved);
    let _own = known.try_acquire(MIB).unwrap();
    let mut held: Vec<_> = guests
        .iter()
        .filter_map(|share| share.try_acquire(MIB))
        .collect();
    let _earlier = waiting(&guests[99], MIB);
    let later = waiting(&known, MIB);
    held.pop();
    assert!(later.now_or_never().is_some());
}

#[tokio::test(start_paused = true)]
async fn beside_another_caller_one_works_with_a_limited_depth() {
    let budget = MemoryBudget::new(512 * MIB, 32 * MIB, Duration::from_secs(60));
    let [greedy, polite] = shares(&budget, [1, 2]);
    assert_eq!(take_all(&greedy, MIB).len(), 392);
    let own = polite.try_acquire(MIB);
    assert_eq!(take_all(&greedy, MIB).len(), 32);
    drop(own);
    assert_eq!(take_all(&greedy, MIB).len(), 32, "between two requests");
    tokio::time::advance(CONTENTION_LINGER).await;
    assert_eq!(take_all(&greedy, MIB).len(), 392);
}

#[tokio::test(start_paused = true)]
async fn a_call_that_gives_up_blocks_nobody_and_one_that_waits_too_long_is_rejected() {
    let budget = budget(8);
    let [first, second, third] = shares(&budget, [1, 2, 3]);
    let _held = first.try_acquire(4 * MIB);
    let large = waiting(&second, 4 * MIB);
    let behind = waiting(&third, MIB);
    drop(large);
    assert!(behind.now_or_never().is_some());
    let limit_bytes = 8 * MIB;
    assert_eq!(
        waiting(&second, 4 * MIB).await.err(),
        Some(Overloaded { limit_bytes })
    );
}

#[tokio::test(start_paused = true)]
async fn any_sequence_of_calls_gives_everything_back() {
    for seed in 0..20 {
        let budget = budget(16);
        let mut rng = StdRng::seed_from_u64(seed);
        let shares = shares(&budget, [1, 2, 100, 101]);
        let mut held = Vec::<MemoryPermit>::new();
        let mut queue = Vec::new();
        for _ in 0..500 {
            let share = shares[rng.random_range(0..4)].clone();
            let bytes = 1 << rng.random_range(10..23);
            let some = rng.random_range(0..held.len().max(1));
            match (rng.random_range(0..7), held.get_mut(some)) {
                (0, _) => held.extend(share.try_reserve(bytes)),
                (1 | 2, _) => queue.push(async move { share.acquire(bytes).await }.boxed()),
                (3, Some(permit)) => drop(permit.try_reserve()),
                (4, Some(permit)) => permit.shrink_to(bytes),
                (5, Some(_)) => drop(held.swap_remove(some)),
                _ => drop(queue.pop()),
            }
            queue.retain_mut(|future| {
                future
                    .now_or_never()
                    .map(|result| held.push(result.unwrap()))
                    .is_none()
            });
            let bytes: u64 = held.iter().map(|permit| permit.bytes).sum();
            assert_eq!(budget.used_bytes(), bytes, "seed {seed}");
        }
        drop((held, queue));
        let ledger = budget.0.ledger.lock();
        let left = ledger.small.callers() + ledger.bulk.callers() + ledger.reserved_by.len();
        assert_eq!(
            (left, ledger.reserved, ledger.reserved_by_guests),
            (0, 0, 0),
            "seed {seed}"
        );
    }
}
