//! Tests that releases behave like the inline pins that they replace and that their cost does not
//! grow with their number, that a push replaces only what it may, and that each lane of the history
//! is bounded.

use proptest::prelude::*;

use super::{
    history::{Author, Description, Event, Lane},
    push::{Block, DropReason, Protection, Push, PushedName},
    releases::{MAX_CLIENT_RELEASES, ReleaseTotals},
    tests::{Machine, key, value},
    *,
};
use crate::{legacy::Superseded, refs::manifest::ArtifactParts};

const GOOD: RefFlags = RefFlags::INSPECTED;
const FAILED: RefFlags = GOOD.union(RefFlags::FAILED);

/// Builds a push of an artifact under the keys `strong` and `weak`.
fn artifact(text: &str, flags: RefFlags, protection: Option<Protection>) -> Push {
    let name = |uri, flags| PushedName {
        key: key(uri),
        flags,
        protection,
        lost: None,
    };
    Push {
        names: vec![name("strong", flags), name("weak", flags | RefFlags::WEAK)],
        value: value(text),
        now: 0,
        address: String::new(),
    }
}

fn new_pin(name: &str, owner: &str, until: Option<u64>) -> NewPin {
    let name = name.into();
    let owner = owner.into();
    let note = format!("until {until:?}");
    NewPin {
        id: PinId { name, owner },
        pin: Pin { until, note },
        force: false,
    }
}

impl Machine {
    fn with_refs(version: ClusterVersion, uris: &[&str]) -> Self {
        let mut machine = Self::founded();
        machine.state.version = version;
        let keys = uris.iter().copied().map(key).collect();
        machine.done(
            Superseded::SetRefs {
                keys,
                value: value("built"),
            }
            .into(),
        );
        machine
    }

    fn revisions(&self, uris: &[&str]) -> Vec<(RefKey, u64)> {
        let found = uris
            .iter()
            .filter_map(|uri| self.rows.get_key_value(&key(uri)));
        found
            .map(|(key, row)| (key.clone(), row.revision))
            .collect()
    }

    fn events(&self, lane: Lane) -> Vec<&Event> {
        let entries = self
            .records
            .range(RecordKey::Entry(lane, 0)..RecordKey::Entry(lane, u64::MAX));
        let events = entries.filter_map(|(_, record)| match record {
            Record::Entry(entry) => Some(&entry.event),
            _ => None,
        });
        events.collect()
    }

    fn assert_serves(&self, [strong, weak]: [&str; 2], case: &str) {
        let served = ["strong", "weak"].map(|uri| self.rows[&key(uri)].value.digest);
        assert_eq!(
            served,
            [strong, weak].map(|text| value(text).digest),
            "{case}"
        );
    }
}

#[test]
fn a_failure_takes_no_weak_key_from_a_success() {
    for (version, old, served) in [
        (ClusterVersion::PREVIOUS, GOOD, "old"),
        (ClusterVersion::PREVIOUS, FAILED, "new"),
        // Nodes of the previous release apply the same log.
        (ClusterVersion(14), GOOD, "new"),
    ] {
        let mut machine = Machine::founded();
        let mut earlier = artifact("old", old, None);
        machine.state.version = version;
        earlier.names[0].key = key("another strong key");
        machine.done(Command::Publish(earlier));
        machine.done(Command::Publish(artifact("new", FAILED, None)));
        machine.assert_serves(["new", served], &format!("{old:?} at {version}"));
    }
}

#[test]
fn a_block_for_all_instances_also_holds_in_isolated_ones() {
    for (version, is_stored) in [
        (ClusterVersion::PREVIOUS, false),
        (ClusterVersion(14), true),
    ] {
        let mut machine = Machine::founded();
        let mut push = artifact("bad", GOOD, None);
        machine.state.version = version;
        machine.done(Command::BlockPushes {
            pushes: vec![blocks::in_all_instances(&key("strong"), push.value.digest)],
            block: Some(Block {
                writer: String::new(),
                at: 0,
            }),
        });
        push.names[0].key.instance = "private".into();
        push.value.digest = push
            .value
            .digest
            .within(weir_core::Keyspace::of_namespace(7));
        let effects = machine.done(Command::Publish(push));
        assert_eq!(!effects.rows.is_empty(), is_stored, "{version}");
    }
}

#[test]
fn a_command_reports_exactly_the_refs_that_it_removes() {
    let mut machine = Machine::with_refs(ClusterVersion::NEWEST, &["a", "b", "c"]);
    let mut refs = machine.revisions(&["a", "b", "c"]);
    let (key_c, revision) = refs.pop().unwrap();
    refs[1].1 -= 1;
    let removal = Command::removal(refs, "evicted", None);
    let revert = Command::ReplaceRefs {
        refs: vec![push::Replacement {
            key: key_c,
            expected: Some(revision),
            with: None,
        }],
        why: "reverted".into(),
        now: 0,
    };
    for (command, uri, why) in [(removal, "a", "evicted"), (revert, "c", "reverted")] {
        let [removed] = machine.done(command).removed.try_into().unwrap();
        assert_eq!((removed.keys, &*removed.why), (vec![key(uri)], why));
    }
}

#[test]
fn a_push_replaces_only_what_it_may() {
    use DropReason::{Failed, Immutable};
    for (old, new, state, served, dropped) in [
        (GOOD, GOOD, "", ["new", "new"], None),
        (GOOD, GOOD, "retained", ["new", "new"], None),
        (GOOD, GOOD, "pinned", ["old", "new"], None),
        (GOOD, GOOD, "immutable", ["old", "old"], Some(Immutable)),
        (
            GOOD,
            GOOD | RefFlags::WEAK,
            "immutable",
            ["old", "old"],
            Some(Immutable),
        ),
        (GOOD, FAILED, "", ["old", "old"], Some(Failed)),
        (RefFlags::empty(), FAILED, "", ["old", "old"], Some(Failed)),
        (GOOD, FAILED, "lost", ["new", "new"], None),
        (GOOD, FAILED, "lost retained", ["old", "old"], Some(Failed)),
        (GOOD, FAILED, "lost pinned", ["old", "old"], Some(Failed)),
        (GOOD, FAILED, "lost archived", ["old", "old"], Some(Failed)),
        (FAILED, FAILED, "retained", ["new", "new"], None),
        (FAILED, GOOD, "immutable archived", ["new", "new"], None),
        (FAILED, GOOD, "pinned", ["old", "new"], None),
        (FAILED, GOOD, "copied", ["new", "new"], None),
        (GOOD, GOOD, "copied", ["old", "old"], None),
        (
            GOOD,
            GOOD,
            "blocked",
            ["old", "old"],
            Some(DropReason::Blocked),
        ),
    ] {
        let mut machine = Machine::founded();
        let case = format!("{new:?} over {state} {old:?}");
        machine.done(Command::Publish(artifact("old", old, None)));
        let mut push = artifact("new", new, None);
        let refs = machine.revisions(&["strong"]);
        for word in state.split_whitespace() {
            let refs = refs.clone();
            match word {
                "retained" => push.names[0].protection = Some(Protection::Retained),
                "immutable" => push = artifact("new", new, Some(Protection::Immutable)),
                "lost" => push
                    .names
                    .iter_mut()
                    .for_each(|name| name.lost = Some(refs[0].1)),
                "copied" => push.value.pushed_by = upstreams::identity("hq"),
                "pinned" => drop(machine.done(Command::AddPin {
                    refs,
                    new: new_pin("1.0", "", None),
                    now: 0,
                })),
                "archived" => {
                    let config = testing::archive_config(1);
                    machine.rows.get_mut(&refs[0].0).unwrap().archive = Some(config.id);
                    machine.state.archive = Some(archive::Archive::new(config));
                }
                _ => {
                    let pushes = vec![(key("strong"), push.value.digest)];
                    let writer = String::new();
                    machine.done(Command::BlockPushes {
                        pushes,
                        block: Some(Block { writer, at: 0 }),
                    });
                }
            }
        }
        machine.done(Command::Publish(push));
        machine.assert_serves(served, &case);
        let reason = machine
            .events(Lane::Dropped)
            .pop()
            .and_then(|event| match event {
                Event::Dropped { reason, .. } => Some(*reason),
                _ => None,
            });
        assert_eq!(reason, dropped, "{case}");
    }
}

#[test]
fn pushing_an_immutable_value_again_changes_neither_its_origin_nor_its_life() {
    let mut machine = Machine::founded();
    for (by, at) in [("token:ci", 1), ("token:other", 2), ("token:third", 3)] {
        let mut push = artifact("built", GOOD, Some(Protection::Immutable));
        (
            push.value.pushed_by,
            push.value.pushed_at,
            push.value.expire_at,
        ) = (by.into(), at, Some(9));
        machine.done(Command::Publish(push));
    }
    let found = &machine.rows[&key("strong")];
    assert_eq!(
        (found.origin(), found.value.expire_at),
        (("token:ci", 1), None)
    );
    assert!(machine.records.is_empty(), "{:?}", machine.records);
}

#[test]
fn the_thousandth_release_writes_as_little_as_the_hundredth() {
    let mut machine = Machine::with_refs(ClusterVersion::NEWEST, &["a", "b"]);
    let written = (1..=1_000).map(|night| {
        let refs = machine.revisions(&["a", "b"]);
        let new = new_pin(&night.to_string(), "token:ci", None);
        format!("{:?}", machine.done(Command::AddPin { refs, new, now: 0 })).len()
    });
    let written: Vec<_> = written.collect();
    assert!(written[999] < written[99] * 11 / 10, "{written:?}");
    assert_eq!(machine.expanded("a").pins().count(), 1_000);
}

#[test]
fn clients_cannot_use_up_the_releases_of_operators() {
    let mut machine = Machine::with_refs(ClusterVersion::NEWEST, &["a"]);
    let totals = ReleaseTotals {
        count: MAX_CLIENT_RELEASES - 1,
        last_number: 0,
    };
    machine
        .records
        .insert(RecordKey::ReleaseTotals, Record::ReleaseTotals(totals));
    let refs = machine.revisions(&["a"]);
    let pin = |name, owner, until| Command::AddPin {
        refs: refs.clone(),
        new: new_pin(name, owner, until),
        now: 0,
    };
    machine.done(pin("last", "token:ci", Some(9)));
    assert!(
        machine
            .rejected(pin("more", "token:ci", None))
            .contains("limit of 40000 releases")
    );
    machine.done(pin("last", "token:ci", None));
    machine.done(pin("more", "", None));
}

#[test]
fn pushes_do_not_crowd_administrative_entries_out_of_the_history() {
    let mut machine = Machine::founded();
    machine.done(Command::Recorded {
        author: Author::default(),
        at: 0,
        description: Some(Description::default()),
        command: Box::new(Command::Note),
    });
    let long = key(&"k".repeat(16_000));
    for at in 0..1_200 {
        let mut push = artifact(&at.to_string(), GOOD, None);
        push.names.truncate(1);
        (push.names[0].key, push.value.pushed_at) = (long.clone(), at);
        machine.done(Command::Publish(push));
    }
    let Record::HistoryIndex(index) = &machine.records[&RecordKey::HistoryIndex] else {
        panic!("the history has no index");
    };
    let pushes = index.lanes[&Lane::Pushes];
    let retained = machine.events(Lane::Pushes).len() as u64;
    assert!(
        (1_000..=Lane::Pushes.max_bytes() / 16_000).contains(&retained),
        "{retained}"
    );
    assert_eq!(
        (pushes.discarded + retained, pushes.discarded_until),
        (1_199, Some(pushes.discarded))
    );
    assert_eq!(machine.events(Lane::Admin).len(), 1);
}

proptest! {
    /// Whenever a cluster is finalized, it ends up with the same pins as one that is never
    /// finalized, and no release outlives its refs.
    #[test]
    fn releases_are_equivalent_to_inline_pins(
        steps in prop::collection::vec((0..8, 0..4_usize, 0..3_usize, prop::option::of(1..12_u64)), 1..30),
        finalized_at in 0..15_u64,
    ) {
        const URIS: [&str; 4] = ["a", "b", "c", "d"];
        let mut old = Machine::with_refs(ClusterVersion(11), &URIS);
        let mut new = old.clone();
        for (now, (action, pin, first, lasts)) in (0..).zip(steps) {
            if now == finalized_at {
                new.state.version = ClusterVersion::PREVIOUS;
            }
            let refs = old.revisions(&URIS[first..first + 2]);
            let pin = new_pin(["", "4.2"][pin % 2], ["", "token:ci"][pin / 2], lasts.map(|duration| now + duration));
            let command = match action {
                0 => Command::RemovePin { refs, id: pin.id },
                1 => Command::removal(refs, "", Some(now)),
                2 => Command::from(Superseded::PushRefs { keys: URIS.map(key).into(), value: value("rebuilt"), now }),
                3 => Command::TrimRefs { refs, parts: ArtifactParts::all(), unless_pinned_at: Some(now) },
                _ => Command::AddPin { refs, new: NewPin { force: action == 4, ..pin }, now },
            };
            old.done(command.clone());
            new.done(command);
            prop_assert!(old.rows.keys().eq(new.rows.keys()));
            let mut counted = BTreeMap::new();
            for (key, row) in &new.rows {
                prop_assert_eq!(&new.expanded(&key.uri), &old.rows[key]);
                prop_assert_eq!(row.pinned_until(), old.rows[key].pinned_until());
                row.releases.numbers().iter().for_each(|number| *counted.entry(number).or_insert(0) += 1);
            }
            let recorded = new.records.iter().filter_map(|row| match row {
                (RecordKey::Release(number), Record::Release(release)) => Some((*number, release.refs)),
                _ => None,
            });
            prop_assert_eq!(BTreeMap::from_iter(recorded), counted);
        }
        prop_assert!(old.records.is_empty());
    }
}

#[test]
fn the_history_keeps_pushes_for_a_year_and_decisions_for_longer() {
    let mut records = crate::records::Founding::default();
    for (day, lane) in (1..=1_000).flat_map(|day| [(day, Lane::Pushes), (day, Lane::Admin)]) {
        let event = Event::Admin(Default::default());
        let entry = crate::history::Entry {
            id: day,
            revision: day,
            at: day * 86_400,
            author: Default::default(),
            event,
        };
        records.add_entry(lane, entry).unwrap();
    }
    let records = records.finish().unwrap();
    let count = |wanted| {
        records
            .iter()
            .filter(|record| matches!(record.0, RecordKey::Entry(lane, _) if lane == wanted))
            .count()
    };
    assert!((366..=366 + 16).contains(&count(Lane::Pushes)));
    assert_eq!(count(Lane::Admin), 1_000);
}
