//! Tests that the state read from a stopped node equals what it would have applied, as far as its
//! files are intact, and that a seeded directory reads back unchanged.

use std::sync::Arc;

use openraft::{
    EntryPayload,
    storage::{RaftLogStorage, RaftLogStorageExt},
};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use tokio::task::coop::{consume_budget, has_budget_remaining};
use weir_core::testing::SimDisk;
use weir_metadata::{
    Command, Document, MemberStatus, NewPin, Pin, PinId, Ref, RequestId,
    history::Author,
    records::MemoryRows,
    testing::{
        commands::{pin_refs, set_refs},
        states::state_of,
    },
};

use super::*;
use crate::{
    LogConfig, LogStore,
    ref_store::tests::{key, value},
    types::{CommittedLeaderId, Entry, Proposal},
};

const FIRST: u64 = 10;
const SEGMENT: &str = "log/0000000000000001.segment";

/// A node with a snapshot of 300 refs and 60 random entries after it.
struct Node {
    disk: SimDisk,
    state: ClusterState,
    /// The expected refs at the snapshot and after each later entry.
    history: Vec<MemoryRows>,
}

impl Node {
    #[expect(clippy::print_stdout, reason = "the seed is shown if a test fails")]
    async fn new(seed_number: u64) -> Self {
        println!("seed {seed_number}");
        let mut rng = SmallRng::seed_from_u64(seed_number);
        let disk = SimDisk::new();
        let mut state = (*state_of(&["a", "b", "c"], 3, 2)).clone();
        state.version = weir_metadata::ClusterVersion::NEWEST;
        let refs: BTreeMap<_, _> = (0..300).map(|n| (key(n), Ref::new(value(n), 1))).collect();
        let files = Arc::new(disk.clone());
        let rows = refs.clone().into_iter().map(Ok);
        seed(files.clone(), NodeId(1), FIRST, state.clone(), rows).unwrap();
        let mut log = LogStore::open(files, LogConfig::default()).unwrap();
        let mut rows = MemoryRows {
            refs,
            ..MemoryRows::default()
        };
        let mut history = vec![rows.clone()];
        let mut last: Option<Proposal> = None;
        for index in FIRST + 1..=FIRST + 60 {
            let chosen = key(rng.random_range(290..310));
            let seen = vec![(
                chosen.clone(),
                rows.refs.get(&chosen).map_or(0, |value| value.revision),
            )];
            let note = String::new();
            let command = match rng.random_range(0..4) {
                0 => Command::removal(seen, "", None),
                1 => pin_refs(seen, Some(Pin { until: None, note })),
                2 => {
                    let id = PinId {
                        name: (index % 3).to_string(),
                        owner: String::new(),
                    };
                    let new = NewPin {
                        id,
                        pin: Pin { until: None, note },
                        force: false,
                    };
                    Command::AddPin {
                        refs: seen,
                        new,
                        now: 0,
                    }
                }
                _ => set_refs(vec![chosen], value(index)),
            };
            let command = state.attributed(command, Author::default(), index);
            // A resent proposal must not be applied twice.
            let proposal = last.take().filter(|_| index % 7 == 0).unwrap_or_else(|| {
                let effects =
                    weir_metadata::apply(&mut state, &rows, index, command.clone()).unwrap();
                rows.write(&effects);
                let request = RequestId(index.into());
                Proposal { request, command }
            });
            last = Some(proposal.clone());
            let log_id = LogId::new(CommittedLeaderId::new(2), index);
            let payload = EntryPayload::Normal(proposal);
            let entry = Entry { log_id, payload };
            log.blocking_append([entry]).await.unwrap();
            history.push(rows.clone());
        }
        assert!(log.get_log_state().await.unwrap().last_log_id.is_some());
        Self {
            disk,
            state,
            history,
        }
    }

    fn read(&self) -> io::Result<Salvage> {
        let before = self.disk.operations();
        let read = Salvage::read(&NodeFiles {
            cluster: self.state.cluster.unwrap(),
            raft: Arc::new(self.disk.clone()),
            applied: &[],
            scratch: Path::new(""),
        });
        assert_eq!(self.disk.operations(), before, "reading changed a file");
        read
    }

    fn insist_as_of_its_end(&self, salvage: Salvage) {
        let expected = &self.history[(salvage.end.index - FIRST) as usize];
        let pinned = expected
            .refs
            .values()
            .filter(|value| value.has_pins())
            .count();
        assert_eq!(salvage.counts.refs, expected.refs.len() as u64);
        assert_eq!(salvage.counts.pinned, pinned as u64);
        let MemoryRows { refs, records } = expected.clone();
        let expected = refs
            .into_iter()
            .map(Row::of_ref)
            .chain(records.into_iter().map(Row::of_record));
        assert!(
            salvage
                .into_rows()
                .unwrap()
                .map(Result::unwrap)
                .eq(expected)
        );
    }
}

#[tokio::test]
async fn seeding_does_not_hang_in_a_task_that_has_used_up_its_budget() {
    let disk = SimDisk::new();
    let state = state_of(&["a"], 1, 1);
    while has_budget_remaining() {
        consume_budget().await;
    }
    let files = Arc::new(disk.clone());
    seed(files, NodeId(1), FIRST, (*state).clone(), iter::empty()).unwrap();
    let log = LogStore::open(Arc::new(disk), LogConfig::default()).unwrap();
    assert!(!log.is_unused());
}

mod slow {
    use super::*;

    #[tokio::test]
    #[ignore = "slow"]
    async fn the_whole_log_counts_whether_or_not_it_is_known_to_be_committed() {
        for seed in 0..8 {
            let node = Node::new(seed).await;
            let salvage = node.read().unwrap();
            assert_eq!(salvage.damages, Vec::<String>::new());
            assert_eq!((salvage.end.term, salvage.end.index), (2, FIRST + 60));
            assert_eq!(salvage.state, node.state);
            assert_eq!(salvage.voters, BTreeSet::from([NodeId(1)]));
            node.insist_as_of_its_end(salvage);
        }
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_damaged_journal_gives_its_readable_prefix_and_the_newest_access_rules() {
        let mut node = Node::new(1).await;
        node.state.access = Document {
            text: "# stricter".into(),
            revision: FIRST + 59,
        };
        let index = FIRST + 59;
        let state = node.state.clone();
        CommittedState { index, state }.cache(&node.disk).unwrap();
        node.disk.flip_bits(Path::new(SEGMENT), 3_000, 1).unwrap();
        let salvage = node.read().unwrap();
        assert!(
            salvage.damages[0].contains(SEGMENT),
            "{:?}",
            salvage.damages
        );
        assert!((FIRST + 1..index).contains(&salvage.end.index));
        assert_eq!(salvage.seen_index, index);
        assert_eq!(salvage.state.access, node.state.access);
        node.insist_as_of_its_end(salvage);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_damaged_snapshot_is_reported_and_no_part_of_it_is_passed_off_as_the_refs() {
        let node = Node::new(1).await;
        let file = node.disk.list(Path::new("snapshots")).unwrap().remove(0);
        let path = Path::new("snapshots").join(file.name);
        node.disk.flip_bits(&path, file.len - 100, 1).unwrap();
        let salvage = node.read().unwrap();
        assert!(salvage.damages[0].starts_with("Raft snapshot"));
        assert_eq!((salvage.counts.refs, salvage.end.index), (0, 0));

        node.disk.remove(Path::new("agreed")).unwrap();
        let error = node.read().map(drop).unwrap_err().to_string();
        assert!(error.contains("no cluster state"), "{error}");
    }

    #[test]
    #[ignore = "slow"]
    fn survivors_own_everything_and_are_still_asked_for_what_they_owned() {
        let old = (*state_of(&["a", "a", "a", "b", "b"], 3, 2)).clone();
        let ids: Vec<NodeId> = old.members.keys().copied().collect();
        let survivors = BTreeSet::from([ids[3], ids[4]]);
        let new = old.clone().recovered(ClusterId(99), &survivors);
        assert!(new.members.keys().eq(&survivors) && new.removed.is_empty());
        assert_eq!(new.epochs[..1], old.epochs);
        assert!(new.epochs[1].nodes.keys().eq(&survivors));

        let everybody = ids.iter().copied().collect();
        assert_eq!(
            old.clone().recovered(ClusterId(99), &everybody).epochs,
            old.epochs
        );

        let mut draining = old;
        draining.members.get_mut(&ids[0]).unwrap().status = MemberStatus::Draining;
        let alone = draining.recovered(ClusterId(99), &BTreeSet::from([ids[0]]));
        assert!(alone.epochs[1].nodes.keys().eq([&ids[0]]));
    }
}
