//! The action cache under random faults and changes of epochs.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use prost::Message;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use weir_core::{BlobHash, Digest};
use weir_metadata::{
    ClusterState, ResultFilter,
    testing::states::{epoch_of, node},
};
use weir_proto::cluster::ActionRecord;

use super::*;
use crate::{
    gateway::tests::network::Network,
    testing::{Faults, Verb},
};

const ACTION: ActionKey = ActionKey([7; 16]);

fn cache(network: &Network, id: u64) -> ActionCache {
    let store = Arc::new(network.stores[&node(id)].clone());
    let peers = Arc::new(network.peers.clone());
    ActionCache::new(
        node(id),
        store,
        peers,
        network.views(id),
        ResultEvents::default(),
    )
}

#[tokio::test]
async fn the_last_record_is_returned_by_every_node() {
    let network = Network::new(&["a", "b", "c", "a"]);
    let space = Keyspace::SHARED;
    for id in 1..=4 {
        assert_eq!(cache(&network, id).get(space, ACTION).await.unwrap(), None);
    }
    for id in 1..=4 {
        let record = Bytes::from(format!("result {id}"));
        let writer = cache(&network, id);
        writer.put(space, ACTION, record.clone()).await.unwrap();
        for reader in 1..=4 {
            let cache = cache(&network, reader);
            let newest = cache.get(space, ACTION).await.unwrap();
            assert_eq!(newest.as_ref(), Some(&record));
            let elsewhere = cache.get(Keyspace::of_namespace(1), ACTION);
            assert_eq!(elsewhere.await.unwrap(), None);
            let other = cache.get(space, ActionKey([8; 16])).await.unwrap();
            assert_eq!(other, None);
        }
    }
    let large = Bytes::from(vec![0; MAX_RECORD_BYTES + 1]);
    let rejected = cache(&network, 1).put(space, ACTION, large).await;
    assert!(matches!(rejected, Err(Error::Invalid(_))), "{rejected:?}");
}

#[tokio::test(start_paused = true)]
async fn reads_ask_one_peer_and_share_a_renewal_on_the_other() {
    let network = Network::new(&["a", "b", "c"]);
    let writer = cache(&network, 2);
    let space = Keyspace::SHARED;
    writer.put(space, ACTION, "result".into()).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    network.peers.reset_calls();
    let cache = cache(&network, 1);
    for record in join_all((0..10).map(|_| cache.get(space, ACTION))).await {
        assert_eq!(record.unwrap().unwrap(), "result");
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    let calls = |verb| [2, 3].map(|id| network.peers.calls(node(id), verb));
    assert_eq!(calls(Verb::NewestResult), [10, 0]);
    assert_eq!(calls(Verb::FindMissing), [0, 1]);
    assert_eq!(calls(Verb::PutBatch), [0, 0]);

    let silent = Faults {
        silent: true,
        ..Faults::default()
    };
    network.fault(node(2), silent);
    for expected in [[11, 1], [11, 2]] {
        let record = timeout(Duration::from_millis(50), cache.get(space, ACTION)).await;
        assert_eq!(record.unwrap().unwrap().unwrap(), "result");
        assert_eq!(calls(Verb::NewestResult), expected);
    }
}

/// One of three owners may be down. With two down, calls fail.
#[tokio::test(start_paused = true)]
async fn a_minority_of_owners_answers_nothing() {
    let network = Network::new(&["a", "b", "c"]);
    let cache = cache(&network, 1);
    network.down(node(3));
    let record = Bytes::from_static(b"result");
    let space = Keyspace::SHARED;
    cache.put(space, ACTION, record.clone()).await.unwrap();
    assert_eq!(cache.get(space, ACTION).await.unwrap(), Some(record));
    network.down(node(2));
    for outcome in [
        cache.get(space, ACTION).await.map(drop),
        cache.put(space, ACTION, Bytes::new()).await,
    ] {
        assert!(matches!(outcome, Err(Error::NoQuorum(_))), "{outcome:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn results_are_read_and_replaced_during_the_handoff_after_two_owners_were_removed() {
    let network = Network::with(&["a", "b", "c", "a", "b"], 3, 3, 2);
    let space = Keyspace::SHARED;
    cache(&network, 3)
        .put(space, ACTION, "old".into())
        .await
        .unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let mut state = epoch_of(&network.state, &[3, 4, 5]);
    for id in [1, 2] {
        network.down(node(id));
        Arc::make_mut(&mut state).members.remove(&node(id));
    }
    (3..=5).for_each(|id| network.show(id, &state));

    let reader = cache(&network, 4);
    let writer = cache(&network, 5);
    assert_eq!(reader.get(space, ACTION).await.unwrap().unwrap(), "old");
    writer.put(space, ACTION, "new".into()).await.unwrap();
    assert_eq!(reader.get(space, ACTION).await.unwrap().unwrap(), "new");
    // Until the handoff ends, the last former owner may have the only copy of a result.
    network.down(node(3));
    reader.get(space, ACTION).await.unwrap_err();
}

/// A release before cluster version 15 acknowledged a record after W copies, here one.
#[tokio::test(start_paused = true)]
async fn a_record_with_one_copy_stays_the_newest_until_the_handoff_has_copied_it() {
    let network = Network::with(&["a", "b", "c"], 3, 3, 1);
    let space = Keyspace::SHARED;
    let mut adopted = ClusterState::clone(&epoch_of(&network.state, &[1, 2, 3]));
    adopted.majorities_since = Some(Epoch(2));
    for (key, state) in [(1, Arc::clone(&network.state)), (2, Arc::new(adopted))] {
        let action = ActionKey([key; 16]);
        for (id, version, bytes) in [(1, 1, b"old"), (2, 1, b"old"), (3, 2, b"new")] {
            network.show(id, &state);
            let record = record(space.results(), action, version, bytes);
            network.stores[&node(id)].put_batch(vec![record]).await;
        }
        let found = cache(&network, 1).get(space, action).await;
        assert_eq!(found.unwrap().unwrap(), "new");
    }
}

/// One of its two holders is down, and the third owner is full.
#[tokio::test(start_paused = true)]
async fn a_read_needs_no_owner_that_can_write() {
    let network = Network::new(&["a", "b", "c"]);
    let cache = cache(&network, 1);
    let space = Keyspace::SHARED;
    cache.put(space, ACTION, "old".into()).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    network.stores[&node(3)].set_limit(Some(0));
    cache.put(space, ACTION, "new".into()).await.unwrap();
    network.down(node(2));
    assert_eq!(cache.get(space, ACTION).await.unwrap().unwrap(), "new");
}

/// Once W owners have taken a record that was read, nobody reads the one before it.
#[tokio::test(start_paused = true)]
async fn a_read_copies_the_record_of_an_unfinished_update() {
    let network = Network::new(&["a", "b", "c"]);
    let space = Keyspace::SHARED;
    let unfinished = record(space.results(), ACTION, 1, b"new");
    network.stores[&node(1)].put_batch(vec![unfinished]).await;
    let first = cache(&network, 1).get(space, ACTION).await.unwrap();
    network.down(node(1));
    let second = cache(&network, 2).get(space, ACTION).await.unwrap();
    assert_eq!([first.unwrap(), second.unwrap()], ["new", "new"]);
}

#[tokio::test(start_paused = true)]
async fn silent_owners_delay_only_the_first_miss() {
    let network = Network::new(&["a", "b", "c"]);
    let cache = cache(&network, 1);
    let space = Keyspace::SHARED;
    let silent = Faults {
        silent: true,
        ..Faults::default()
    };
    (2..=3).for_each(|id| network.fault(node(id), silent));
    cache.get(space, ACTION).await.unwrap_err();
    let second = timeout(2 * UNREACHABLE_TIMEOUT, cache.get(space, ACTION)).await;
    assert!(matches!(second, Ok(Err(Error::NoQuorum(_)))), "{second:?}");
    network.peers.heal();
    assert_eq!(cache.get(space, ACTION).await.unwrap(), None);
}

/// A rejection says that nothing has happened, so no later read may find the record.
#[tokio::test(start_paused = true)]
async fn an_update_is_refused_only_if_no_owner_had_room() {
    let network = Network::new(&["a", "b", "c"]);
    let cache = cache(&network, 1);
    let space = Keyspace::SHARED;
    let limit = |id, bytes| network.stores[&node(id)].set_limit(bytes);
    (1..=3).for_each(|id| limit(id, Some(0)));
    let rejected = cache.put(space, ACTION, "a".into()).await;
    assert!(matches!(rejected, Err(Error::Exhausted(_))), "{rejected:?}");
    limit(1, None);
    assert_eq!(cache.get(space, ACTION).await.unwrap(), None);
    let indeterminate = cache.put(space, ACTION, "b".into()).await;
    assert!(
        matches!(indeterminate, Err(Error::NoQuorum(_))),
        "{indeterminate:?}"
    );
}

fn faults(rng: &mut StdRng) -> Faults {
    let healthy = Faults::default();
    match rng.random_range(0..6) {
        0 => Faults {
            down: true,
            ..healthy
        },
        1 => Faults {
            loses_answers: true,
            ..healthy
        },
        2 | 3 => Faults {
            delay: Duration::from_millis(rng.random_range(1..3_000)),
            ..healthy
        },
        _ => healthy,
    }
}

/// Checks under random faults that a call which begins after an acknowledged update gets that
/// update's record or a newer one.
async fn run(seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let network = Network::with(&["a", "b", "c", "a", "b"], 4, 3, 2);
    let newer = epoch_of(&network.state, &[1, 2, 3, 5]);
    let space = Keyspace::SHARED.results();
    let mut newest = [0; 32];
    let mut answered = 0;
    for step in 0..60 {
        let victim = node(rng.random_range(1..=5));
        network.fault(victim, faults(&mut rng));
        if step > 20 {
            // News of the epoch comes to nodes one by one.
            network.show(rng.random_range(1..=5), &newer);
        }
        let calls = (0..rng.random_range(1..=3)).map(|call| {
            let cache = cache(&network, rng.random_range(1..=5));
            let record = Bytes::from(format!("{step} {call}"));
            let kind = rng.random_range(0..4);
            async move {
                let request = match kind {
                    0 => Request::Write(&record),
                    1 => Request::Propose(&record),
                    _ => Request::Read,
                };
                (kind < 2, cache.exchange(space, ACTION, request).await)
            }
        });
        let mut seen = Vec::new();
        for (is_update, outcome) in join_all(calls.collect::<Vec<_>>()).await {
            match outcome {
                Ok(record) => seen.push((
                    is_update,
                    record.map_or([0; 32], |verified| verified.digest().hash),
                )),
                Err(Error::NoQuorum(_) | Error::StaleEpoch { .. }) => {}
                Err(error) => panic!("seed {seed} step {step}: {error}"),
            }
        }
        for (_, hash) in &seen {
            assert!(*hash >= newest, "seed {seed} step {step}: it went back");
        }
        answered += seen.len();
        let updates = seen.into_iter().filter(|(is_update, _)| *is_update);
        newest = updates.map(|(_, hash)| hash).fold(newest, Ord::max);
    }
    assert!(answered > 10, "seed {seed}: {answered} answers say nothing");
}

/// The first seeds of `long::no_answer_goes_back_in_time`.
#[tokio::test(start_paused = true)]
async fn updates_stay_ordered_under_random_faults() {
    for seed in 0..5 {
        run(seed).await;
    }
}

/// Each owner evicts at its own time.
#[tokio::test(start_paused = true)]
async fn an_update_replaces_a_record_that_one_owner_alone_has_left() {
    let network = Network::new(&["a", "b", "c"]);
    let space = Keyspace::SHARED;
    let old = record(space.results(), ACTION, 2, b"old");
    network.stores[&node(3)].put_batch(vec![old]).await;
    let last = Faults {
        delay: Duration::from_millis(20),
        ..Faults::default()
    };
    network.fault(node(3), last);
    let cache = cache(&network, 1);
    let new = Bytes::from_static(b"new");
    cache.put(space, ACTION, new.clone()).await.unwrap();
    network.down(node(2));
    assert_eq!(cache.get(space, ACTION).await.unwrap(), Some(new));
}

/// Calls that nodes 2 and 3 have received, once all have ended.
async fn peer_calls(network: &Network) -> [(usize, usize); 2] {
    tokio::time::sleep(Duration::from_secs(5)).await;
    let calls = |id, verb| network.peers.calls(node(id), verb) as usize;
    let calls = [2, 3].map(|id| (calls(id, Verb::NewestResult), calls(id, Verb::PutBatch)));
    network.peers.reset_calls();
    calls
}

#[tokio::test(start_paused = true)]
async fn an_optimistic_update_takes_one_call_to_each_owner() {
    let network = Network::new(&["a", "b", "c"]);
    let cache = cache(&network, 1);
    let space = Keyspace::SHARED;
    for bytes in ["first", "second"] {
        cache
            .put_optimistic(space, ACTION, bytes.into())
            .await
            .unwrap();
        assert_eq!(peer_calls(&network).await, [(1, 0); 2]);
        for store in network.stores.values() {
            let newest = store.newest_result(space.results(), ACTION).await.unwrap();
            assert!(newest.unwrap().bytes().ends_with(bytes.as_bytes()));
        }
    }
}

/// The gateway has missed updates, or an owner alone has a record left, and responds last.
#[tokio::test(start_paused = true)]
async fn an_optimistic_update_replaces_records_that_its_gateway_does_not_know() {
    let space = Keyspace::SHARED;
    for (holders, version) in [(&[2, 3][..], 1), (&[2, 3], 7), (&[3], 1), (&[3], 7)] {
        for new in 0..8 {
            let network = Network::new(&["a", "b", "c"]);
            let old = record(space.results(), ACTION, version, b"old");
            for id in holders {
                network.stores[&node(*id)]
                    .put_batch(vec![old.clone()])
                    .await;
            }
            let last = Faults {
                delay: Duration::from_millis(20),
                ..Faults::default()
            };
            network.fault(node(3), last);
            let cache = cache(&network, 1);
            let new = Bytes::from(vec![new]);
            cache
                .put_optimistic(space, ACTION, new.clone())
                .await
                .unwrap();
            network.down(node(2));
            assert_eq!(cache.get(space, ACTION).await.unwrap(), Some(new));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_cut_off_stops_proposing() {
    let network = Network::new(&["a", "b", "c"]);
    let cache = cache(&network, 1);
    let space = Keyspace::SHARED;
    (2..=3).for_each(|id| network.down(node(id)));
    for _ in 0..5 {
        let failed = cache.put_optimistic(space, ACTION, "lost".into()).await;
        assert!(matches!(failed, Err(Error::NoQuorum(_))), "{failed:?}");
    }
    let newest = network.stores[&node(1)].newest_result(space.results(), ACTION);
    assert_eq!(version_of(&newest.await.unwrap().unwrap().digest()), 1);
}

#[tokio::test(start_paused = true)]
async fn an_optimistic_update_is_rejected_only_if_no_owner_had_room() {
    let network = Network::new(&["a", "b", "c"]);
    let cache = cache(&network, 1);
    let space = Keyspace::SHARED;
    let limit = |id, bytes| network.stores[&node(id)].set_limit(bytes);
    (1..=3).for_each(|id| limit(id, Some(0)));
    let rejected = cache.put_optimistic(space, ACTION, "a".into()).await;
    assert!(matches!(rejected, Err(Error::Exhausted(_))), "{rejected:?}");
    limit(2, None);
    assert_eq!(cache.get(space, ACTION).await.unwrap(), None);
    let failed = cache.put_optimistic(space, ACTION, "b".into()).await;
    assert!(matches!(failed, Err(Error::NoQuorum(_))), "{failed:?}");
}

/// A page has thousands of results, and each record up to a megabyte.
#[tokio::test]
async fn a_page_does_not_keep_its_records_in_memory() {
    let network = Network::new(&["a"]);
    let action = BlobHash::from(Digest::of(b"action"));
    let written = ActionRecord {
        action: action.pack().to_vec().into(),
        result: vec![1; 1_000].into(),
        result_blob: vec![2; 46].into(),
        manifest: vec![3; 46].into(),
        ..ActionRecord::default()
    };
    let space = Keyspace::SHARED.results();
    let stored = record(space, ACTION, 1, &written.encode_to_vec());
    let store = &network.stores[&node(1)];
    store.put_batch(vec![stored.clone()]).await;
    let found = cache(&network, 1)
        .find(&ResultFilter::default(), None)
        .await;
    store.clear();
    assert!(stored.into_bytes().is_unique(), "the page holds the record");
    assert_eq!(found.page.found[&ACTION].record.action, written.action);
}

mod slow {
    use super::*;

    /// Pages of nodes that end at different places are joined without a gap.
    #[tokio::test]
    #[ignore = "slow"]
    async fn all_results_are_found_once() {
        let network = Network::new(&["a", "b", "c", "a"]);
        let cache = cache(&network, 1);
        let space = Keyspace::SHARED;
        let count = 9_000_u32;
        for number in 0..count {
            let action = BlobHash::from(Digest::of(&number.to_be_bytes()));
            let record = ActionRecord {
                action: action.pack().to_vec().into(),
                written_at: u64::from(number),
                ..ActionRecord::default()
            };
            let key = ActionKey::of("", action);
            let record = super::super::record(space.results(), key, 1, &record.encode_to_vec());
            for holder in [1, 2 + number % 3] {
                let store = &network.stores[&node(holder.into())];
                store.put_batch(vec![record.clone()]).await;
            }
        }
        let filter = ResultFilter {
            since: Some(1_000),
            ..ResultFilter::default()
        };
        let mut after = None;
        let mut found = Vec::new();
        let mut pages = 0;
        loop {
            pages += 1;
            let page = cache.find(&filter, after).await.page;
            found.extend(
                page.found
                    .into_values()
                    .map(|found| found.record.written_at),
            );
            after = page.next;
            if after.is_none() {
                break;
            }
        }
        found.sort_unstable();
        assert_eq!(found, (1_000..u64::from(count)).collect::<Vec<_>>());
        assert_eq!(pages, 2);
    }
}

mod long {
    use super::*;

    #[tokio::test(start_paused = true)]
    #[ignore = "long"]
    async fn no_answer_goes_back_in_time() {
        for seed in 0..100 {
            run(seed).await;
        }
    }
}
