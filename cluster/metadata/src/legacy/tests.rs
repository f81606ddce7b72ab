//! Protects: the commands of earlier cluster versions keep the effects that they had.

use super::{
    pins::{CLIENT_LIMITS, LIMITS},
    *,
};
use crate::{
    NewPin, Pin, PinId,
    history::Author,
    pins::MAX_NOTE_BYTES,
    tests::{Machine, key, value},
};

/// Returns a cluster of this version that has the ref `a`.
fn with_ref(version: u32) -> Machine {
    let mut machine = Machine::founded();
    machine.state.version = ClusterVersion(version);
    machine.done(
        Superseded::SetRefs {
            keys: vec![key("a")],
            value: value("built"),
        }
        .into(),
    );
    machine
}

fn add_pin(machine: &mut Machine, id: [&str; 2], pin: Pin, now: u64) {
    let [name, owner] = id.map(String::from);
    let new = NewPin {
        id: PinId { name, owner },
        pin,
        force: false,
    };
    let refs = vec![(key("a"), machine.rows[&key("a")].revision)];
    machine.done(Command::AddPin { refs, new, now });
}

#[test]
fn inline_pins_are_limited_and_clients_leave_room_for_operators() {
    let owner = "token:ci";
    let long_note = "n".repeat(MAX_NOTE_BYTES);
    let bytes = 3 + MAX_NOTE_BYTES;
    let by_bytes = CLIENT_LIMITS.1 / (bytes + owner.len());
    let rest = (LIMITS.1 - by_bytes * (bytes + owner.len())) / bytes;
    for (note, of_clients, in_all) in [
        ("", CLIENT_LIMITS.0, LIMITS.0),
        (&*long_note, by_bytes, by_bytes + rest),
    ] {
        let mut machine = with_ref(11);
        let pin = |until| Pin {
            until,
            note: note.into(),
        };
        for (owner, expected) in [(owner, of_clients), ("", in_all)] {
            for number in 0..=LIMITS.0 {
                add_pin(
                    &mut machine,
                    [&format!("{number:03}"), owner],
                    pin(Some(9)),
                    0,
                );
            }
            assert_eq!(machine.rows[&key("a")].pins().count(), expected);
        }
        // On a full ref, a pin can still be extended, and pins that have ended make room.
        add_pin(&mut machine, ["000", owner], pin(None), 0);
        add_pin(&mut machine, ["new", owner], pin(None), 9);
        let names = machine.rows[&key("a")].pins().map(|(id, _)| &*id.name);
        assert_eq!(Vec::from_iter(names), ["000", "new"]);
    }
}

#[test]
fn the_migration_marks_all_pins_again_and_starts_the_history() {
    let mut machine = with_ref(8);
    add_pin(
        &mut machine,
        ["", ""],
        Pin {
            until: None,
            note: String::new(),
        },
        0,
    );
    assert_eq!(machine.state.retention.pinned, 0);
    assert_eq!(machine.rows[&key("a")].pinned, 0);

    let raise = Command::RaiseVersion {
        version: ClusterVersion::PREVIOUS,
    };
    machine.done(machine.state.attributed(raise, Author::default(), 77));
    assert!(machine.state.may_have_pins() && machine.state.retention.is_pass_pending());
    let Record::HistoryIndex(index) = &machine.records[&RecordKey::HistoryIndex] else {
        panic!("the history has no index");
    };
    assert!(
        Lane::ALL
            .iter()
            .all(|lane| index.lanes[lane].discarded_until == Some(77))
    );
}

#[test]
fn only_the_migration_itself_can_be_proposed_before_it() {
    let raise = Command::RaiseVersion {
        version: ClusterVersion::PREVIOUS,
    };
    assert_eq!(raise.check_version(ClusterVersion(1)), Ok(()));
    assert!(
        Command::RequestPass
            .check_version(ClusterVersion(14))
            .is_err()
    );
    assert_eq!(
        Command::RequestPass.check_version(ClusterVersion::PREVIOUS),
        Ok(())
    );
}
