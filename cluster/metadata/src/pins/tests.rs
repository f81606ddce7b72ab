//! Tests that no pin weakens another in any cluster version.

use proptest::prelude::*;

use super::*;
use crate::{
    ClusterTime, ClusterVersion, Command, RefKey, RefValue,
    testing::commands::set_refs,
    tests::{Machine, key, value},
};

fn new_pin(name: &str, owner: &str, until: Option<u64>, note: &str) -> NewPin {
    let name = name.into();
    let owner = owner.into();
    let note = note.into();
    NewPin {
        id: PinId { name, owner },
        pin: Pin { until, note },
        force: false,
    }
}

/// A test cluster with a single ref.
struct OneRef(Machine);

impl OneRef {
    fn new(version: ClusterVersion) -> Self {
        let mut machine = Machine::founded();
        machine.state.version = version;
        let keys = vec![key("a")];
        let value = value("released");
        machine.done(set_refs(keys, value));
        Self(machine)
    }

    fn get(&self) -> Ref {
        self.0.expanded("a")
    }

    fn selected(&self) -> Vec<(RefKey, u64)> {
        vec![(key("a"), self.get().revision)]
    }

    fn pin(&mut self, new: &NewPin, now: u64) {
        self.0.done(Command::AddPin {
            refs: self.selected(),
            new: new.clone(),
            now,
        });
    }
}

#[test]
fn a_pin_is_shortened_only_by_force() {
    // Each case: the existing pin, the new pin, `force`, and the expected result.
    let cases = [
        ((None, "4.2"), (Some(30), "4.3"), false, (None, "4.2")),
        ((Some(90), "4.2"), (Some(30), ""), false, (Some(90), "4.2")),
        ((Some(30), "4.2"), (None, "4.3"), false, (None, "4.3")),
        ((Some(30), "4.2"), (Some(90), ""), false, (Some(90), "4.2")),
        ((None, "4.2"), (None, "4.3"), false, (None, "4.3")),
        ((Some(9), "ended"), (Some(30), ""), false, (Some(30), "")),
        ((None, "4.2"), (Some(30), ""), true, (Some(30), "")),
    ];
    let newest = ClusterVersion::NEWEST;
    for (version, name) in [
        (ClusterVersion(6), "inline"),
        (newest, ""),
        (newest, "named"),
    ] {
        for (held, (until, note), force, expected) in cases {
            let mut one = OneRef::new(version);
            one.pin(&new_pin(name, "", held.0, held.1), 0);
            let new = NewPin {
                force,
                ..new_pin(name, "", until, note)
            };
            one.pin(&new, 10);
            let found = one.get();
            let pins: Vec<_> = found
                .pins()
                .map(|(_, pin)| (pin.until, &*pin.note))
                .collect();
            assert_eq!(pins, [expected], "{new:?} over {held:?} in {version}");
        }
    }
}

#[test]
fn a_node_whose_clock_is_ahead_drops_no_pin() {
    let mut one = OneRef::new(ClusterVersion::NEWEST);
    one.pin(&new_pin("4.2", "", Some(100), ""), 0);
    let mut command = Command::AddPin {
        refs: one.selected(),
        new: new_pin("4.3", "", None, ""),
        now: 1_000,
    };
    let earliest = 50;
    let latest = 1_000;
    command.set_time(ClusterTime { earliest, latest });
    one.0.done(command);
    assert_eq!(one.get().pins().count(), 2);
}

#[test]
fn a_long_name_or_note_is_refused() {
    let mut one = OneRef::new(ClusterVersion::NEWEST);
    for (name, note) in [(MAX_NAME_BYTES + 1, 0), (1, MAX_NOTE_BYTES + 1)] {
        let new = new_pin(&"n".repeat(name), "", None, &"n".repeat(note));
        let refs = one.selected();
        let reason = one.0.rejected(Command::AddPin { refs, new, now: 0 });
        assert!(reason.contains("is longer than"), "{reason}");
    }
}

proptest! {
    /// A ref is protected from pushes and removal exactly while it has a pin that has neither
    /// expired nor been removed.
    #[test]
    fn a_ref_stays_while_any_pin_holds(
        steps in prop::collection::vec((0..3_usize, 0..2_usize, prop::option::of(1..9_u64)), 0..12),
        now in 0..10_u64,
    ) {
        let mut one = OneRef::new(ClusterVersion::NEWEST);
        let mut ends = BTreeMap::new();
        for (name, owner, until) in steps {
            let new = new_pin(["", "4.2", "4.3"][name], ["", "token:ci"][owner], until, "");
            if until.is_some() {
                one.pin(&new, 0);
                let end = ends.entry(new.id).or_insert(until);
                *end = until.max(*end);
            } else {
                ends.remove(&new.id);
                let removal = Command::RemovePin { refs: one.selected(), id: new.id };
                one.0.done(removal);
            }
        }
        let holds = ends.values().any(|end| Some(now) < *end);
        let removal = Command::removal(one.selected(), "", Some(now));
        prop_assert_eq!(one.0.clone().done(removal).rows.is_empty(), holds);
        let value = RefValue { pushed_at: now, ..value("rebuilt") };
        prop_assert_eq!(one.0.done(set_refs(vec![key("a")], value)).rows.is_empty(), holds);
    }
}
