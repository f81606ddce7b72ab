//! Tests the records that make deletions safe, and that none is written before `weir finalize`.

use std::collections::BTreeSet;

use super::{
    archive::{ArchiveStep, BackupId},
    damage::{Damage, MAX_DAMAGED_REFS},
    purges::{ActionHash, WrittenResult},
    tests::{Machine, key, value},
    *,
};
use crate::testing::{
    archive_config,
    commands::{pin_refs, set_refs},
    set_archive,
    states::joining_member as member,
};

impl Machine {
    /// Pushes and pins a ref.
    fn release(&mut self, uri: &str) {
        let keys = vec![key(uri)];
        let value = value(uri);
        self.done(set_refs(keys, value));
        let refs = vec![(key(uri), self.rows[&key(uri)].revision)];
        let pin = Some(Pin {
            until: None,
            note: String::new(),
        });
        self.done(pin_refs(refs, pin));
    }

    fn end_pass(&mut self, nodes: &[u64]) {
        self.done(Command::EndPass {
            pass: self.state.retention.next_pass(),
            changed: self.state.retention.changed,
            nodes: nodes.iter().copied().map(NodeId).collect(),
            usage: retention::Usage::default(),
        });
    }

    fn hand_off(&mut self, nodes: &[u64]) {
        let epoch = self.state.epochs.last().unwrap().epoch;
        for id in nodes.iter().copied().map(NodeId) {
            self.done(Command::HandedOff { id, epoch });
        }
    }
}

#[test]
fn a_pin_leaves_its_revision() {
    let mut machine = Machine::founded();
    assert!(!machine.state.may_have_pins());
    machine.release("new");
    assert!(machine.state.may_have_pins());
    assert_eq!(
        machine.rows[&key("new")].pinned,
        machine.state.retention.pinned
    );
}

#[test]
fn pins_count_as_unchecked_from_a_lost_volume_until_a_pass_after_the_handoff() {
    let mut machine = Machine::founded();
    for id in 1..=3 {
        let member = member(&format!("n{id}"), &format!("z{id}"));
        machine.done(Command::AddMember {
            id: NodeId(id),
            member,
        });
    }
    machine.done(Command::Activate {
        nodes: (1..=3).map(NodeId).collect(),
    });
    machine.hand_off(&[1, 2, 3]);
    machine.release("a");
    let is_unchecked = |machine: &Machine| machine.state.retention.damaged.is_unchecked;
    assert!(!is_unchecked(&machine));
    machine.done(Command::Remove {
        id: NodeId(3),
        force: true,
    });
    machine.end_pass(&[1, 2]);
    assert!(
        is_unchecked(&machine),
        "absence cannot be confirmed during the handoff"
    );
    let requesting = |machine: &Machine| {
        Vec::from_iter((1..=2).filter(|id| machine.state.needs_pin_check_from(NodeId(*id))))
    };
    assert!(requesting(&machine).is_empty());
    machine.hand_off(&[1, 2]);
    assert!(machine.state.retention.is_pass_pending());
    machine.end_pass(&[1]);
    assert!(is_unchecked(&machine), "the pass has missed a node");
    assert_eq!(requesting(&machine), [2]);
    machine.done(Command::RequestPass);
    assert!(requesting(&machine).is_empty());

    let id = NodeId(4);
    let member = member("never-started", "z4");
    machine.done(Command::AddMember { id, member });
    machine.end_pass(&[1, 2]);
    assert!(is_unchecked(&machine) && requesting(&machine).is_empty());
    machine.done(Command::Remove { id, force: true });
    assert_eq!(requesting(&machine), [1, 2]);
    machine.end_pass(&[1, 2]);
    assert!(!is_unchecked(&machine) && requesting(&machine).is_empty());
}

#[test]
fn damaged_refs_beyond_the_limit_are_searched_again_when_the_others_have_healed() {
    let mut machine = Machine::founded();
    let keys: Vec<_> = (0..=MAX_DAMAGED_REFS)
        .map(|number| key(&number.to_string()))
        .collect();
    let damage = Damage {
        revision: 1,
        blob: value("lost").digest,
    };
    let damaged = keys.iter().map(|key| (key.clone(), damage)).collect();
    machine.done(Command::ReportDamage {
        damaged,
        healed: Vec::new(),
    });
    let known = &machine.state.retention.damaged;
    assert_eq!((known.refs.len(), known.has_more), (MAX_DAMAGED_REFS, true));
    machine.done(Command::ReportDamage {
        damaged: Vec::new(),
        healed: keys,
    });
    let retention = &machine.state.retention;
    assert!(retention.damaged.is_unchecked && retention.is_pass_pending());
}

#[test]
fn a_search_for_chunks_does_not_count_after_a_pin_that_it_has_not_seen() {
    let mut machine = Machine::founded();
    machine.done(Command::BeginChunkSearch);
    let search = machine.state.blob_purges.chunk_search().unwrap();
    let purge = |pinned| Command::PurgeChunkedBlobs {
        search,
        blobs: vec![BTreeSet::from([ContentHash([7; 32])])],
        list: None,
        at: 1,
        proof: Some(ChunkProof {
            pinned,
            chunks: None,
        }),
    };
    machine.release("a");
    assert!(machine.rejected(purge(0)).contains("pinned meanwhile"));
    machine.done(purge(machine.state.retention.pinned));
}

#[test]
fn a_backup_of_a_copy_of_the_cluster_is_not_its_own() {
    let mut machine = Machine::founded();
    machine.done(set_archive(archive_config(1)));
    let id = |sequence, token| BackupId { sequence, token };
    let reserve = |machine: &mut Machine, backup| {
        let round = machine.state.archive.as_ref().unwrap().round;
        let step = ArchiveStep::Reserve { round, backup };
        machine.done(Command::ChangeArchive { step });
    };
    (1..=100).for_each(|sequence| reserve(&mut machine, id(sequence, 7)));
    let history = &machine.state.archive.as_ref().unwrap().history;
    assert!((1..=100).all(|sequence| history.contains(id(sequence, 7))));
    assert!(!history.contains(id(99, 8)) && !history.contains(id(101, 7)));
}

#[test]
fn a_removal_covers_the_results_of_a_former_cluster_with_a_longer_log() {
    let mut machine = Machine::founded();
    let results = ResultFilter::default();
    machine.done(Command::PurgeResultsAt {
        results,
        at: 1_800_000_000,
    });
    let result = WrittenResult {
        instance: "",
        action: ActionHash([0; 32]),
        written_at: 1,
        written_by: "",
    };
    let purges = &machine.state.purges;
    assert!(purges.cover(result, 1_000_000_000) && !purges.cover(result, purges.newest()));
}
