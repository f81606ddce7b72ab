//! Updates and lookups of action results and key-value entries, and the check that no lookup is
//! stale.

use std::collections::BTreeMap;

use bytes::Bytes;
use weir_core::{BlobHash, Digest, Error, Keyspace, types::key::ActionKey};

use super::{node::Process, recorder::Recorder};

/// The updates of all keys, with times that count the starts and ends of calls.
#[derive(Default)]
pub(super) struct Updates {
    now: u64,
    /// For each key, the end of each acknowledged update by its start. An update stores its start as
    /// the value.
    acknowledged: BTreeMap<u64, BTreeMap<u64, u64>>,
}

impl Updates {
    fn tick(&mut self) -> u64 {
        self.now += 1;
        self.now
    }

    /// Returns `true` if an update that replaced `seen` was acknowledged before the time `begun`. An
    /// update that was not acknowledged may take effect at any time, so it is never stale.
    fn is_stale(&self, key: u64, begun: u64, seen: Option<u64>) -> bool {
        let Some(updates) = self.acknowledged.get(&key) else {
            return false;
        };
        let seen_ended = seen.map_or(Some(0), |seen| updates.get(&seen).copied());
        seen_ended.is_some_and(|at| updates.range(at..).any(|(_, ended)| *ended < begun))
    }
}

fn action(key: u64) -> ActionKey {
    ActionKey::of("", BlobHash::from(Digest::of(&key.to_be_bytes())))
}

/// Replaces the record of a key. Even keys are written like action results, and odd ones like values.
pub(super) async fn update(
    recorder: &Recorder,
    process: &Process,
    key: u64,
) -> Result<String, Error> {
    let begun = recorder.record().updates.tick();
    let space = Keyspace::SHARED;
    let value = Bytes::from(begun.to_string());
    match key % 2 {
        0 => {
            process
                .results
                .put_optimistic(space, action(key), value)
                .await?
        }
        _ => process.results.put(space, action(key), value).await?,
    }
    let updates = &mut recorder.record().updates;
    let ended = updates.tick();
    updates
        .acknowledged
        .entry(key)
        .or_default()
        .insert(begun, ended);
    Ok(format!("result {key} is {begun}"))
}

/// Reads the record of a key, and reports a violation if it is stale.
pub(super) async fn look_up(
    recorder: &Recorder,
    process: &Process,
    key: u64,
) -> Result<String, Error> {
    let begun = recorder.record().updates.tick();
    let seen = process.results.get(Keyspace::SHARED, action(key)).await?;
    let seen = seen.map(|value| String::from_utf8_lossy(&value).parse().expect("a time"));
    let what = format!("result {key} is {seen:?}");
    let is_stale = recorder.record().updates.is_stale(key, begun, seen);
    if is_stale {
        recorder.violation(format!("{what}, which was replaced before time {begun}"));
    }
    Ok(what)
}

#[test]
fn a_lookup_is_stale_only_after_a_later_update_was_acknowledged() {
    let updates = Updates {
        now: 9,
        acknowledged: [(0, [(1, 3), (2, 4), (5, 7)].into())].into(),
    };
    let stale =
        |begun| [None, Some(1), Some(2), Some(5)].map(|number| updates.is_stale(0, begun, number));
    assert_eq!(stale(2), [false; 4]);
    assert_eq!(stale(6), [true, false, false, false]);
    assert_eq!(stale(8), [true, true, true, false]);
}
