//! Tests of the rules of [`apply`], individually and over random histories.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use weir_core::Digest;

use super::{
    apply::{
        MAX_ACCESS_BYTES, MAX_LABEL_BYTES, MAX_REF_KEY_BYTES, MAX_REFS_PER_COMMAND, MAX_WEIGHT,
    },
    settings::{MAX_INITIAL_NODES, MAX_REF_PATIENCE_MS, MAX_REPLICAS},
    *,
};
use crate::testing::{
    commands::{pin_refs, set_refs},
    init_cluster,
    states::joining_member as member,
};

type RefStore = BTreeMap<RefKey, Ref>;

pub(super) fn join_token(uses: u32, expires_at: u64) -> JoinToken {
    JoinToken {
        key: JoinKey([0xcd; 32]),
        expires_at,
        uses,
        nodes: BTreeSet::new(),
    }
}

pub(super) fn key(uri: &str) -> RefKey {
    RefKey::new(RefKind::Blob, "main", uri, vec![])
}

pub(super) fn value(text: &str) -> RefValue {
    RefValue {
        digest: Digest::of(text.as_bytes()),
        manifest: None,
        index_only: false,
        expire_at: None,
        pushed_at: 0,
        pushed_by: String::new(),
    }
}

/// A cluster state, its refs and the number of commands applied so far.
#[derive(Default, Clone, PartialEq, Debug)]
pub(super) struct Machine {
    pub(super) state: ClusterState,
    pub(super) rows: RefStore,
    pub(super) records: BTreeMap<RecordKey, Record>,
    revision: u64,
}

impl Machine {
    pub(super) fn founded() -> Self {
        let mut machine = Self::default();
        machine.done(init_cluster(ClusterId(1), Settings::default()));
        machine
    }

    fn apply(&mut self, command: Command) -> Effects {
        self.revision += 1;
        let refs = std::mem::take(&mut self.rows);
        let records = std::mem::take(&mut self.records);
        let mut rows = records::MemoryRows { refs, records };
        let effects = apply(&mut self.state, &rows, self.revision, command).unwrap();
        rows.write(&effects);
        (self.rows, self.records) = (rows.refs, rows.records);
        effects
    }

    /// Returns a ref with its releases expanded into inline pins.
    pub(super) fn expanded(&self, uri: &str) -> Ref {
        let mut found = self.rows[&key(uri)].clone();
        for number in std::mem::take(&mut found.releases).numbers().iter() {
            if let Record::Release(release) = &self.records[&RecordKey::Release(number)] {
                found.set_pin(release.id.clone(), release.pin.clone());
            }
        }
        found
    }

    pub(super) fn done(&mut self, command: Command) -> Effects {
        let effects = self.apply(command.clone());
        let revision = self.revision;
        assert_eq!(effects.response, Response::Done { revision }, "{command:?}");
        effects
    }

    pub(super) fn rejected(&mut self, command: Command) -> String {
        let before = self.state.clone();
        let effects = self.apply(command.clone());
        assert_eq!(self.state, before, "a rejected command changed the state");
        assert!(effects.rows.is_empty() && effects.records.is_empty() && !effects.changed);
        match effects.response {
            Response::Refused { reason } => reason,
            Response::Done { .. } => panic!("{command:?} was not rejected"),
        }
    }

    pub(super) fn add(&mut self, id: u64, name: &str, zone: &str) {
        self.done(Command::AddMember {
            id: NodeId(id),
            member: member(name, zone),
        });
    }

    pub(super) fn activate(&mut self, ids: &[u64]) -> Command {
        Command::Activate {
            nodes: ids.iter().map(|id| NodeId(*id)).collect(),
        }
    }
}

#[test]
fn a_cluster_is_founded_once_and_first() {
    let mut machine = Machine::default();
    let reason = machine.rejected(set_refs(vec![key("a")], value("a")));
    assert!(reason.contains("not initialized"), "{reason}");
    let mut machine = Machine::founded();
    let reason = machine.rejected(init_cluster(ClusterId(2), Settings::default()));
    assert!(reason.contains("already initialized"), "{reason}");
}

#[test]
fn a_name_belongs_to_one_member_and_an_id_to_one_name() {
    let mut machine = Machine::founded();
    machine.add(1, "one", "a");
    let again = Command::AddMember {
        id: NodeId(1),
        member: member("one", "a"),
    };
    assert!(
        !machine.done(again).changed,
        "the same node repeated its request"
    );
    for (id, name, why) in [(2, "one", "is taken"), (1, "two", "belongs to")] {
        let reason = machine.rejected(Command::AddMember {
            id: NodeId(id),
            member: member(name, "b"),
        });
        assert!(reason.contains(why), "{reason}");
    }
}

#[test]
fn a_member_always_enters_as_joining() {
    let mut machine = Machine::founded();
    machine.done(Command::AddMember {
        id: NodeId(1),
        member: Member {
            status: MemberStatus::Active,
            ..member("one", "a")
        },
    });
    assert_eq!(
        machine.state.members[&NodeId(1)].status,
        MemberStatus::Joining
    );
    assert!(machine.state.epochs.is_empty());
}

#[test]
fn a_member_that_could_not_be_used_is_refused() {
    let good = member("one", "a");
    let long = "x".repeat(MAX_LABEL_BYTES + 1);
    for bad in [
        Member {
            name: String::new(),
            ..good.clone()
        },
        Member {
            zone: String::new(),
            ..good.clone()
        },
        Member {
            peer_address: String::new(),
            ..good.clone()
        },
        Member {
            host: long.clone(),
            ..good.clone()
        },
        Member {
            weight: 0,
            ..good.clone()
        },
        Member {
            weight: MAX_WEIGHT + 1,
            ..good.clone()
        },
    ] {
        let id = NodeId(1);
        Machine::founded().rejected(Command::AddMember { id, member: bad });
    }
    let mut machine = Machine::founded();
    machine.add(1, "one", "a");
    machine.rejected(Command::Announce {
        id: NodeId(1),
        peer_address: long,
        client_address: String::new(),
        admin_address: String::new(),
        boot: 1,
        known_boots: vec![],
    });
}

#[test]
fn an_epoch_holds_every_active_member_and_no_other() {
    let mut machine = Machine::founded();
    for (id, zone) in [(1, "a"), (2, "b"), (3, "c"), (4, "a")] {
        machine.add(id, &format!("n{id}"), zone);
    }
    let first = machine.activate(&[1, 2]);
    assert!(machine.done(first.clone()).changed);
    assert!(!machine.done(first).changed, "activated a second time");
    let second = machine.activate(&[3]);
    machine.done(second);
    let shape: Vec<_> = machine
        .state
        .epochs
        .iter()
        .map(|plan| (plan.epoch.0, plan.nodes.keys().map(|id| id.0).collect()))
        .collect::<Vec<(u64, Vec<u64>)>>();
    assert_eq!(shape, [(1, vec![1, 2]), (2, vec![1, 2, 3])]);
    let reason = {
        let unknown = machine.activate(&[4, 9]);
        machine.rejected(unknown)
    };
    assert!(reason.contains("is not a member"), "{reason}");
}

#[test]
fn access_rules_are_replaced_only_by_who_has_seen_them() {
    let mut machine = Machine::founded();
    let set = |text: &str, replaces| Command::SetAccess {
        text: text.into(),
        replaces,
    };
    machine.done(set("one", 0));
    let seen = machine.state.access.revision;
    assert!(
        machine
            .rejected(set("two", 0))
            .contains("changed meanwhile")
    );
    machine.done(set("two", seen));
    assert_eq!(machine.state.access.text, "two");
    let latest = machine.state.access.revision;
    let long = "x".repeat(MAX_ACCESS_BYTES + 1);
    assert!(machine.rejected(set(&long, latest)).contains("longer than"));
}

#[test]
fn a_ninth_epoch_waits_for_the_oldest() {
    let mut machine = Machine::founded();
    for id in 1..=LIVE_EPOCHS as u64 + 1 {
        machine.add(id, &format!("n{id}"), "a");
    }
    for id in 1..=LIVE_EPOCHS as u64 {
        let command = machine.activate(&[id]);
        machine.done(command);
    }
    let ninth = machine.activate(&[LIVE_EPOCHS as u64 + 1]);
    let reason = machine.rejected(ninth);
    assert!(reason.contains("from epoch 1"), "{reason}");
    let settings = Settings {
        replicas: 4,
        ..Settings::default()
    };
    machine.rejected(Command::ChangeSettings {
        settings,
        replaces: None,
    });
    let lease = Settings {
        lease_seconds: 9,
        ..Settings::default()
    };
    machine.done(Command::ChangeSettings {
        settings: lease,
        replaces: None,
    });
}

#[test]
fn settings_are_checked_and_a_new_factor_begins_an_epoch() {
    let good = Settings::default();
    for bad in [
        Settings {
            replicas: 0,
            ..good.clone()
        },
        Settings {
            replicas: MAX_REPLICAS + 1,
            ..good.clone()
        },
        Settings {
            write_quorum: 0,
            ..good.clone()
        },
        Settings {
            write_quorum: 4,
            ..good.clone()
        },
        Settings {
            lease_seconds: 0,
            ..good.clone()
        },
        Settings {
            ref_patience_ms: MAX_REF_PATIENCE_MS + 1,
            ..good.clone()
        },
        Settings {
            initial_nodes: 0,
            ..good.clone()
        },
        Settings {
            initial_nodes: MAX_INITIAL_NODES + 1,
            ..good.clone()
        },
    ] {
        Machine::founded().rejected(Command::ChangeSettings {
            settings: bad.clone(),
            replaces: None,
        });
        Machine::default().rejected(init_cluster(ClusterId(1), bad));
    }
    let mut machine = Machine::founded();
    machine.add(1, "one", "a");
    let command = machine.activate(&[1]);
    machine.done(command);
    let same = Command::ChangeSettings {
        settings: good.clone(),
        replaces: None,
    };
    assert!(!machine.done(same).changed);
    machine.done(Command::ChangeSettings {
        settings: Settings {
            lease_seconds: 60,
            ..good.clone()
        },
        replaces: None,
    });
    assert_eq!(machine.state.epochs.len(), 1, "a lease moves no blob");
    machine.done(Command::ChangeSettings {
        settings: Settings {
            replicas: 2,
            ..good
        },
        replaces: None,
    });
    assert_eq!(machine.state.epochs.len(), 2);
    assert_eq!(machine.state.epochs[1].replicas, 2);
}

#[test]
fn all_keys_of_a_push_get_one_revision_and_a_removal_needs_it() {
    let mut machine = Machine::founded();
    machine.done(set_refs(vec![key("a"), key("b"), key("a")], value("1")));
    let revision = machine.revision;
    assert_eq!(machine.rows.len(), 2);
    assert!(machine.rows.values().all(|row| row.revision == revision));
    machine.done(set_refs(vec![key("a")], value("2")));
    let effects = machine.done(Command::RemoveRefs {
        why: String::new(),
        refs: vec![
            (key("a"), revision),
            (key("b"), revision),
            (key("c"), revision),
        ],
        unless_pinned_at: None,
    });
    assert_eq!(effects.rows, [(key("b"), None)]);
    assert_eq!(machine.rows[&key("a")].value, value("2"));
}

/// Retention has found both refs expired, and one is pinned before its command is applied.
#[test]
fn a_pin_that_comes_first_holds_against_removal_and_trimming() {
    let mut machine = Machine::founded();
    machine.done(set_refs(vec![key("a"), key("b")], value("1")));
    let refs = vec![(key("a"), machine.revision), (key("b"), machine.revision)];
    let until = Some(10);
    let note = String::new();
    machine.done(pin_refs(refs[..1].to_vec(), Some(Pin { until, note })));
    let parts = refs::manifest::ArtifactParts::BUILD_TREE;
    machine.done(Command::TrimRefs {
        refs: refs.clone(),
        parts,
        unless_pinned_at: Some(9),
    });
    assert!(machine.rows[&key("a")].without.is_empty());
    assert_eq!(machine.rows[&key("b")].without, parts);
    for (now, removed) in [(9, "b"), (10, "a")] {
        let removal = Command::removal(refs.clone(), "over", Some(now));
        assert_eq!(machine.done(removal).rows, [(key(removed), None)]);
    }
}

#[test]
fn of_two_changes_of_the_same_settings_the_second_is_refused() {
    let mut machine = Machine::founded();
    let old = machine.state.settings.clone();
    let change = |lease_seconds| Command::ChangeSettings {
        settings: Settings {
            lease_seconds,
            ..old.clone()
        },
        replaces: Some(Box::new(old.clone())),
    };
    machine.done(change(7_000));
    let reason = machine.rejected(change(8_000));
    assert!(reason.contains("changed meanwhile"), "{reason}");
}

#[test]
fn refs_past_a_limit_are_refused() {
    let mut machine = Machine::founded();
    for keys in [
        vec![],
        vec![key(&"x".repeat(MAX_REF_KEY_BYTES))],
        vec![key("a"); MAX_REFS_PER_COMMAND + 1],
    ] {
        machine.rejected(set_refs(keys, value("1")));
    }
    machine.rejected(Command::RemoveRefs {
        why: String::new(),
        refs: vec![(key("a"), 1); MAX_REFS_PER_COMMAND + 1],
        unless_pinned_at: None,
    });
}

#[test]
fn rows_that_cannot_be_read_change_nothing() {
    struct Broken;
    impl RefRows for Broken {
        fn get(&self, _: &RefKey) -> Result<Option<Ref>, Error> {
            Err(Error::Internal("unreadable".into()))
        }
    }
    let mut machine = Machine::founded();
    let before = machine.state.clone();
    let command = Command::RemoveRefs {
        why: String::new(),
        refs: vec![(key("a"), 1)],
        unless_pinned_at: None,
    };
    apply(&mut machine.state, &Broken, 9, command).unwrap_err();
    assert_eq!(machine.state, before);
}

fn any_settings() -> impl Strategy<Value = Settings> {
    (0..6u32, 0..6u32).prop_map(|(replicas, write_quorum)| Settings {
        replicas,
        write_quorum,
        ..Settings::default()
    })
}

fn any_command() -> impl Strategy<Value = Command> {
    let id = || (0..12u64).prop_map(NodeId);
    let key = || (0..6u8).prop_map(|n| key(&format!("uri-{n}")));
    prop_oneof![
        1 => any_settings().prop_map(|settings| init_cluster(ClusterId(3), settings)),
        3 => any_settings().prop_map(|settings| Command::ChangeSettings { settings, replaces: None }),
        5 => (id(), 0..10u8, 0..3u8).prop_map(|(id, name, zone)| Command::AddMember {
            id,
            member: member(&format!("name-{name}"), &format!("zone-{zone}")),
        }),
        5 => proptest::collection::vec(id(), 0..4)
            .prop_map(|nodes| Command::Activate { nodes }),
        2 => (id(), 0..3u8, 1..4u64, 1..4u64).prop_map(|(id, n, boot, known)| Command::Announce {
            id,
            peer_address: format!("moved-{n}:1"),
            client_address: String::new(),
            admin_address: String::new(),
            boot,
            known_boots: vec![known],
        }),
        3 => (id(), any::<bool>()).prop_map(|(id, on)| Command::Drain { id, on }),
        2 => (id(), any::<bool>()).prop_map(|(id, force)| Command::Remove { id, force }),
        2 => (id(), id(), 0..10u8, 0..3u8).prop_map(|(old, id, name, zone)| Command::Replace {
            old,
            id,
            member: member(&format!("name-{name}"), &format!("zone-{zone}")),
        }),
        2 => (id(), 0..3u8, 1..3u32).prop_map(|(id, zone, weight)| Command::Relabel {
            id,
            zone: format!("zone-{zone}"),
            host: "host".into(),
            weight,
        }),
        4 => (id(), 0..12u64).prop_map(|(id, epoch)| Command::HandedOff {
            id,
            epoch: Epoch(epoch),
        }),
        5 => (proptest::collection::vec(key(), 0..4), 0..9u8).prop_map(|(keys, n)| {
            set_refs(keys, value(&format!("value-{n}")))
        }),
        2 => (0..3u64, 0..3u32, 0..20u64).prop_map(|(name, uses, now)| Command::CreateJoinToken {
            name,
            token: join_token(uses, now + 9),
            now,
        }),
        2 => (0..3u64, id()).prop_map(|(name, id)| Command::SpendJoinToken { name, id }),
        1 => Just(Command::RevokeJoinTokens),
        5 => proptest::collection::vec((key(), 0..60u64), 0..4)
            .prop_map(|refs| Command::RemoveRefs { refs, why: String::new(), unless_pinned_at: None }),
    ]
}

fn check_invariants(state: &ClusterState) -> Result<(), TestCaseError> {
    let settings = &state.settings;
    prop_assert!(1 <= settings.write_quorum && settings.write_quorum <= settings.replicas);
    let names: BTreeSet<_> = state.members.values().map(|row| &row.name).collect();
    prop_assert_eq!(names.len(), state.members.len(), "two members share a name");
    // A removal may start an epoch even when the epoch limit is reached.
    prop_assert!(state.epochs.len() <= LIVE_EPOCHS + state.removed.len());
    prop_assert!(
        state
            .removed
            .iter()
            .all(|id| !state.members.contains_key(id))
    );
    for token in state.join_tokens.values() {
        prop_assert!(token.nodes.len() <= token.uses as usize);
    }
    for pair in state.epochs.windows(2) {
        prop_assert_eq!(pair[0].epoch.0 + 1, pair[1].epoch.0);
    }
    let active: BTreeSet<_> = state
        .members
        .iter()
        .filter(|(_, row)| row.status == MemberStatus::Active)
        .map(|(id, _)| *id)
        .collect();
    match state.epochs.last() {
        Some(plan) => {
            prop_assert_eq!(plan.replicas, settings.replicas);
            let is_member = |id: &&NodeId| state.members.contains_key(id);
            let owners: BTreeSet<_> = plan.nodes.keys().filter(is_member).copied().collect();
            prop_assert_eq!(owners, active);
            prop_assert!(plan.handed_off.iter().all(|id| plan.nodes.contains_key(id)));
        }
        None => prop_assert!(active.is_empty()),
    }
    Ok(())
}

mod slow {
    use super::*;

    proptest! {
        #[test]
        #[ignore = "slow"]
        fn any_history_keeps_the_rules(commands in proptest::collection::vec(any_command(), 0..60)) {
            let mut machine = Machine::default();
            machine.apply(init_cluster(ClusterId(1), Settings::default()));
            let mut twin = machine.clone();
            for command in commands {
                let before = machine.clone();
                let effects = machine.apply(command.clone());
                prop_assert_eq!(&twin.apply(command.clone()), &effects, "two nodes disagree");
                prop_assert_eq!(&twin, &machine);
                prop_assert_eq!(effects.changed, machine.state != before.state);
                if matches!(effects.response, Response::Refused { .. }) {
                    prop_assert!(effects.rows.is_empty() && !effects.changed);
                }
                check_invariants(&machine.state)?;
                for (key, row) in &effects.rows {
                    match (row, &command) {
                        (Some(row), _) => prop_assert_eq!(row.revision, machine.revision),
                        (None, Command::RemoveRefs { refs, .. }) => {
                            let revision = before.rows[key].revision;
                            prop_assert!(refs.contains(&(key.clone(), revision)));
                        }
                        (None, _) => prop_assert!(false, "{:?} removed a ref", command),
                    }
                }
            }
        }
    }
}
