//! Tests of the state machine: applied entries, deduplication, rebuild, snapshots.

use std::{collections::BTreeMap, path::PathBuf};

use futures::FutureExt;
use openraft::{EntryPayload, RaftSnapshotBuilder, storage::RaftStateMachine};
use tempfile::TempDir;
use weir_core::{ClusterId, background::Task, disk::RealDisk};
use weir_metadata::{
    Command, RequestId, Settings,
    records::{Row, RowKey},
    testing::{
        commands::{pin_refs, set_refs},
        init_cluster,
    },
};

use super::*;
use crate::{
    ref_store::tests::{key, value},
    snapshot::{Snapshot, SnapshotData, SnapshotFile},
    types::{CommittedLeaderId, Entry, LogId, Membership, Proposal, RaftNode},
};

/// A node's state machine with its directories.
struct Node {
    dir: TempDir,
    machine: Option<StateMachine>,
    log: Arc<Mutex<Vec<Entry>>>,
}

impl Node {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("raft")).unwrap();
        let mut node = Self {
            dir,
            machine: None,
            log: Arc::default(),
        };
        node.open();
        node
    }

    fn open(&mut self) {
        // sled releases its lock when the last handle is dropped.
        self.machine = None;
        let disk = Arc::new(RealDisk::new(self.dir.path().join("raft")));
        let log = Arc::clone(&self.log);
        // Return only a few entries per call, so that several batches have to be read.
        let entries: EntryReader = Arc::new(move |range| {
            let log = log.lock();
            let entries = log.iter().filter(|e| range.contains(&e.log_id.index));
            let entries = entries.take(3).cloned().collect();
            futures::future::ready(Ok(entries)).boxed()
        });
        let dir = self.dir.path().join("state");
        let last = self.log.lock().last().map(|e| e.log_id.index);
        let past = LogHistory {
            entries,
            last: last.unwrap_or(0),
            state_cache: StateCache::load(&*disk).unwrap(),
            removed_refs: Arc::new(|_| {}),
        };
        let machine = StateMachine::open(&dir, disk, past).unwrap();
        self.machine = Some(machine);
    }

    fn machine(&mut self) -> &mut StateMachine {
        self.machine.as_mut().unwrap()
    }

    /// Applies one command. Tests check its effect in the ref store, not its response.
    async fn apply(&mut self, index: u64, request: u128, command: Command) {
        let request = RequestId(request);
        let log_id = log_id(index);
        let payload = EntryPayload::Normal(Proposal { request, command });
        self.apply_entry(Entry { log_id, payload }).await;
    }

    async fn apply_entry(&mut self, entry: Entry) {
        self.log.lock().push(entry.clone());
        let entries = futures::stream::iter([Ok((entry, None))]);
        self.machine().apply(entries).await.unwrap();
    }

    async fn found(&mut self) {
        let nodes = BTreeMap::from([(1, RaftNode::default())]);
        let alone = Membership::new(vec![[1].into()], nodes).unwrap();
        let log_id = log_id(0);
        let payload = EntryPayload::Membership(alone);
        self.apply_entry(Entry { log_id, payload }).await;
        let command = init_cluster(ClusterId(1), Settings::default());
        self.apply(1, 1, command).await;
    }

    async fn set(&mut self, index: u64, number: u64) {
        self.apply(index, index.into(), set(number, index)).await;
    }

    fn rows(&mut self) -> BTreeMap<RefKey, u64> {
        let rows = self.machine().refs_after(None, usize::MAX).unwrap();
        rows.into_iter()
            .map(|(key, row)| (key, row.revision))
            .collect()
    }

    async fn snapshot(&mut self) -> Snapshot {
        let mut builder = self.machine().get_snapshot_builder().await;
        builder.build_snapshot().await.unwrap()
    }

    /// Installs another node's snapshot, as if it had been received over the network.
    async fn install(&mut self, from: &Node, snapshot: &Snapshot) -> io::Result<()> {
        let mut receiving = self.machine().receive()?;
        for chunk in std::fs::read(from.path_of(snapshot))?.chunks(100) {
            receiving.take(chunk)?;
        }
        let received = receiving.into_inner().finish(snapshot.meta.last_log_id)?;
        self.machine()
            .install_snapshot(&snapshot.meta, received)
            .await
    }

    fn path_of(&self, snapshot: &Snapshot) -> PathBuf {
        self.dir.path().join("raft").join(&file(snapshot).path)
    }
}

fn file(snapshot: &Snapshot) -> &SnapshotFile {
    match &snapshot.snapshot {
        SnapshotData::Own(file) => file,
        SnapshotData::Received(_) => panic!("it is not this node's own"),
    }
}

fn log_id(index: u64) -> LogId {
    LogId {
        leader_id: CommittedLeaderId { term: 1 },
        index,
    }
}

fn set(number: u64, content: u64) -> Command {
    set_refs(vec![key(number)], value(content))
}

fn revisions(expected: &[(u64, u64)]) -> BTreeMap<RefKey, u64> {
    expected
        .iter()
        .map(|(number, revision)| (key(*number), *revision))
        .collect()
}

#[tokio::test]
async fn the_history_of_large_pins_makes_no_page_that_sled_could_leak() {
    let mut node = Node::new();
    node.found().await;
    let long_key = |number| RefKey {
        uri: format!("{number:0120}"),
        ..key(0)
    };
    let keys = Vec::from_iter((0..128).map(long_key));
    node.apply(2, 2, set_refs(keys.clone(), value(2))).await;
    for index in 3..23 {
        let refs = keys.iter().map(|key| (key.clone(), 2)).collect();
        let pin = Some(weir_metadata::Pin {
            until: None,
            note: format!("{index:0256}"),
        });
        let state = node.machine().state().borrow().clone();
        let command = state.attributed(pin_refs(refs, pin), Default::default(), index);
        node.apply(index, index.into(), command).await;
    }
    assert!(node.machine().records_after(None, 99).unwrap().len() > 20);
    let databases = std::fs::read_dir(node.dir.path().join("state")).unwrap();
    let large_pages =
        databases.filter_map(|result| std::fs::read_dir(result.unwrap().path().join("blobs")).ok());
    assert_eq!(Vec::from_iter(large_pages.map(Iterator::count)), [0]);
}

#[tokio::test]
async fn a_snapshot_has_the_records_as_they_were_when_it_began() {
    async fn replace(node: &mut Node, indices: std::ops::Range<u64>) {
        for index in indices {
            let state = node.machine().state().borrow().clone();
            let command = state.attributed(set(1, index), Default::default(), index);
            node.apply(index, index.into(), command).await;
        }
    }
    let records = |node: &mut Node| node.machine().records_after(None, usize::MAX).unwrap();
    let mut leader = Node::new();
    let mut follower = Node::new();
    leader.found().await;
    replace(&mut leader, 2..80).await;
    let before = records(&mut leader);
    let mut builder = leader.machine().get_snapshot_builder().await;
    replace(&mut leader, 80..90).await;
    let snapshot = builder.build_snapshot().await.unwrap();
    follower.install(&leader, &snapshot).await.unwrap();
    assert_eq!(
        before.len(),
        78,
        "the index, and an entry for each push but the first"
    );
    assert_eq!(records(&mut follower), before);
    replace(&mut follower, 80..90).await;
    assert_eq!(records(&mut follower), records(&mut leader));
    assert_eq!(follower.rows(), revisions(&[(1, 89)]));
}

#[tokio::test]
async fn a_proposal_that_is_sent_again_is_applied_once() {
    let mut node = Node::new();
    let mut other = Node::new();
    node.found().await;
    node.apply(2, 77, set(1, 1)).await;
    node.apply(3, 78, set(1, 2)).await;
    node.apply(4, 77, set(1, 1)).await;
    assert_eq!(
        node.rows(),
        revisions(&[(1, 3)]),
        "the newer push was undone"
    );
    // Deduplication also works after a restart, and on a node that installed a snapshot.
    node.open();
    node.apply(5, 77, set(1, 1)).await;
    assert_eq!(node.rows(), revisions(&[(1, 3)]), "forgotten by a restart");
    let snapshot = node.snapshot().await;
    other.install(&node, &snapshot).await.unwrap();
    other.apply(6, 78, set(1, 2)).await;
    assert_eq!(
        other.rows(),
        revisions(&[(1, 3)]),
        "forgotten by a snapshot"
    );
}

#[tokio::test]
async fn expired_requests_leave_the_disk_and_later_ones_are_still_recognized() {
    let mut node = Node::new();
    node.found().await;
    node.set(2, 1).await;
    node.set(3, 2).await;
    node.apply(4, 4, Command::ExpireRequests { before: 3 })
        .await;
    node.open();
    node.snapshot().await;
    node.machine().compact().unwrap();
    let stored = node.machine().shared.rows().unwrap().recent().unwrap();
    assert_eq!(Vec::from_iter(stored.iter().map(|entry| entry.0)), [3, 4]);
    node.apply(5, 2, set(1, 5)).await;
    node.apply(6, 3, set(2, 6)).await;
    assert_eq!(node.rows(), revisions(&[(1, 5), (2, 3)]));
}

#[tokio::test]
async fn a_snapshot_holds_what_was_applied_when_it_began() {
    let mut node = Node::new();
    let mut other = Node::new();
    node.found().await;
    node.set(2, 1).await;
    node.set(3, 2).await;
    let mut builder = node.machine().get_snapshot_builder().await;
    // Change, add and remove one row each before the builder reads them.
    node.set(4, 1).await;
    node.set(5, 3).await;
    let remove = Command::RemoveRefs {
        why: String::new(),
        refs: vec![(key(2), 3)],
        unless_pinned_at: None,
    };
    node.apply(6, 6, remove).await;
    let snapshot = builder.build_snapshot().await.unwrap();
    assert_eq!(snapshot.meta.last_log_id, Some(log_id(3)));
    other.install(&node, &snapshot).await.unwrap();
    assert_eq!(other.rows(), revisions(&[(1, 2), (2, 3)]));
    assert_eq!(*other.machine().applied().borrow(), 3);
    assert_eq!(node.rows(), revisions(&[(1, 4), (3, 5)]));
}

#[tokio::test]
async fn a_snapshot_is_not_disturbed_by_the_replacement_of_its_database() {
    let mut node = Node::new();
    let mut other = Node::new();
    node.found().await;
    node.set(2, 1).await;
    node.snapshot().await;
    node.set(3, 2).await;
    let mut builder = node.machine().get_snapshot_builder().await;
    node.set(4, 1).await;
    node.machine().compact().unwrap();
    node.set(5, 2).await;
    let snapshot = builder.build_snapshot().await.unwrap();
    other.install(&node, &snapshot).await.unwrap();
    assert_eq!(other.rows(), revisions(&[(1, 2), (2, 3)]));
    // Requests from before and after the table are still recognized after a restart.
    drop(builder);
    node.open();
    node.apply(6, 2, set(1, 6)).await;
    node.apply(7, 3, set(2, 7)).await;
    assert_eq!(node.rows(), revisions(&[(1, 4), (2, 5)]));
}

/// Before-images take less memory as a build progresses.
#[tokio::test]
async fn only_rows_that_a_snapshot_has_not_come_to_are_noted() {
    let mut node = Node::new();
    node.found().await;
    for number in 1..=4 {
        node.set(number + 1, number).await;
    }
    let shared = Arc::clone(&node.machine().shared);
    let begun = shared.begin(true).unwrap();
    node.set(6, 1).await;
    node.set(7, 3).await;
    let key = |number| RowKey::Ref(key(number));
    let revision = |row| match row {
        Row::Ref(found) => found.revision,
        Row::Record(record) => panic!("{record:?} is not a ref"),
    };
    let images = shared.take_before_images(begun.id, &key(2)).unwrap();
    let revisions = |images: Vec<(RowKey, Option<Row>)>| -> Vec<_> {
        let images = images.into_iter();
        images.map(|(key, old)| (key, old.map(revision))).collect()
    };
    assert_eq!(revisions(images), [(key(1), Some(2))]);
    for (index, number) in [(8, 1), (9, 2), (10, 4), (11, 3), (12, 5)] {
        node.set(index, number).await;
    }
    let images = shared.take_before_images(begun.id, &key(5)).unwrap();
    let expected = [(key(3), Some(4)), (key(4), Some(5)), (key(5), None)];
    assert_eq!(revisions(images), expected);
}

#[tokio::test]
async fn a_snapshot_under_way_is_given_up_for_one_that_is_installed() {
    let mut node = Node::new();
    let mut leader = Node::new();
    for node in [&mut node, &mut leader] {
        node.found().await;
        node.set(2, 1).await;
    }
    let mut builder = node.machine().get_snapshot_builder().await;
    leader.set(3, 2).await;
    let newer = leader.snapshot().await;
    node.install(&leader, &newer).await.unwrap();
    // The old build would include row 2 at a position before it was written. An error would stop
    // Raft, so the build restarts instead.
    let again = builder.build_snapshot().await.unwrap();
    assert_eq!(again.meta, newer.meta);
    let mut other = Node::new();
    other.install(&node, &again).await.unwrap();
    assert_eq!(other.rows(), revisions(&[(1, 2), (2, 3)]));
    let newest = node
        .machine()
        .get_current_snapshot()
        .await
        .unwrap()
        .unwrap();
    assert_eq!(newest.meta, newer.meta);
}

#[tokio::test]
async fn a_snapshot_that_is_damaged_on_the_way_changes_nothing() {
    let mut node = Node::new();
    let mut leader = Node::new();
    for node in [&mut node, &mut leader] {
        node.found().await;
        node.set(2, 1).await;
    }
    leader.set(3, 2).await;
    let snapshot = leader.snapshot().await;
    let path = leader.path_of(&snapshot);
    let mut bytes = std::fs::read(&path).unwrap();
    for cut in [bytes.len() - 8, bytes.len() / 2, 20] {
        std::fs::write(&path, &bytes[..cut]).unwrap();
        node.install(&leader, &snapshot).await.unwrap_err();
    }
    let last = bytes.len() - 20;
    bytes[last] ^= 1;
    std::fs::write(&path, &bytes).unwrap();
    node.install(&leader, &snapshot).await.unwrap_err();
    assert_eq!(node.rows(), revisions(&[(1, 2)]));
    node.open();
    assert_eq!(node.rows(), revisions(&[(1, 2)]));
}

#[tokio::test]
async fn rows_lost_to_a_power_cut_come_back_from_the_snapshot() {
    let mut node = Node::new();
    node.found().await;
    node.set(2, 1).await;
    node.snapshot().await;
    node.set(3, 2).await;
    std::fs::write(node.dir.path().join("state/current"), "open another-boot").unwrap();
    node.open();
    // The ref store is restored from the snapshot, and openraft applies later entries from the log.
    assert_eq!(node.rows(), revisions(&[(1, 2)]));
    let (last, _) = node.machine().applied_state().await.unwrap();
    assert_eq!(last, Some(log_id(2)));
    node.set(3, 2).await;
    assert_eq!(node.rows(), revisions(&[(1, 2), (2, 3)]));
}

/// A follower that is killed may have applied entries that it had not written yet. The simulation
/// found that such a node could not restart.
#[tokio::test]
async fn rows_ahead_of_the_log_are_made_anew() {
    let mut node = Node::new();
    node.found().await;
    node.set(2, 1).await;
    node.snapshot().await;
    node.set(3, 2).await;
    node.set(4, 3).await;
    // The last entry was not written. openraft applies the entries that are in the log.
    let lost = node.log.lock().pop();
    node.open();
    assert_eq!(node.rows(), revisions(&[(1, 2)]));
    let (last, _) = node.machine().applied_state().await.unwrap();
    assert_eq!(last, Some(log_id(2)));
    node.log.lock().extend(lost);
    node.set(3, 2).await;
    node.open();
    assert_eq!(node.rows(), revisions(&[(1, 2), (2, 3)]));
    // Entries that a snapshot covers need not be in the log.
    node.snapshot().await;
    node.log.lock().clear();
    node.open();
    assert_eq!(node.rows(), revisions(&[(1, 2), (2, 3)]));
}

#[tokio::test]
async fn rebuilt_rows_of_a_single_node_still_name_its_voter() {
    let mut node = Node::new();
    node.found().await;
    node.machine().rebuild(2, 1).await.unwrap();
    let (_, membership) = node.machine().applied_state().await.unwrap();
    assert_eq!(membership.voter_ids().collect::<Vec<_>>(), [1]);
}

#[tokio::test]
async fn rows_are_not_rebuilt_around_a_hole() {
    let mut node = Node::new();
    node.found().await;
    node.set(2, 1).await;
    node.set(3, 2).await;
    node.log.lock().remove(2);
    let error = node.machine().rebuild(4, 3).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
}

/// Until the snapshot is rebuilt, every node that needs it would reject it. Requesting the newest
/// snapshot does not verify it, because no entries are applied during that call.
#[tokio::test]
async fn a_snapshot_that_is_damaged_at_rest_is_made_anew_apart_from_applying() {
    let mut node = Node::new();
    node.found().await;
    for index in 2..100 {
        node.set(index, index).await;
    }
    let made = node.snapshot().await;
    let path = node.path_of(&made);
    let whole = std::fs::read(&path).unwrap();
    assert!(!node.machine().repair_snapshot().await.unwrap());
    // A node with no other copy reports the location of the damage.
    let mut damaged = whole.clone();
    let last = damaged.len() - 9;
    damaged[last] ^= 1;
    std::fs::write(&path, damaged).unwrap();
    let mut rows = node.machine().snapshots().read(file(&made)).unwrap().1;
    let error = rows.find_map(Result::err).unwrap().to_string();
    assert!(error.contains(".snapshot at offset "), "{error}");
    // Damage the header, the rows and the end marker in turn.
    for place in [20, whole.len() / 2, whole.len() - 1] {
        let mut damaged = whole.clone();
        damaged[place] ^= 1;
        std::fs::write(&path, &damaged).unwrap();
        if place > 20 {
            let named = node.machine().get_current_snapshot().await.unwrap();
            assert_eq!(file(&named.unwrap()), file(&made), "damage at {place}");
            assert_eq!(std::fs::read(&path).unwrap(), damaged, "it was read");
        }
        assert!(node.machine().repair_snapshot().await.unwrap(), "{place}");
        let sent = node.machine().get_current_snapshot().await.unwrap();
        let mut other = Node::new();
        other.install(&node, &sent.unwrap()).await.unwrap();
        assert_eq!(other.rows(), node.rows(), "damage at {place}");
    }
}

/// openraft treats a missing snapshot as a broken disk, which would stop Raft on the leader.
#[tokio::test]
async fn a_damaged_snapshot_is_made_anew_while_another_is_being_built() {
    let mut node = Node::new();
    node.found().await;
    node.set(2, 1).await;
    let made = node.snapshot().await;
    let path = node.dir.path().join("raft").join(&file(&made).path);
    let mut damaged = std::fs::read(&path).unwrap();
    damaged[20] ^= 1;
    std::fs::write(&path, damaged).unwrap();
    let mut building = node.machine().get_snapshot_builder().await;
    let sent = node.machine().get_current_snapshot().await.unwrap();
    assert_eq!(sent.unwrap().meta.last_log_id, Some(log_id(2)));
    node.set(3, 2).await;
    let later = building.build_snapshot().await.unwrap();
    assert_eq!(later.meta.last_log_id, Some(log_id(3)));
}

#[tokio::test]
async fn a_damaged_table_is_no_miss_and_is_made_anew_from_the_snapshot() {
    let mut node = Node::new();
    node.found().await;
    node.set(2, 1).await;
    node.snapshot().await;
    node.set(3, 2).await;
    node.machine().compact().unwrap();
    let directories = std::fs::read_dir(node.dir.path().join("state")).unwrap();
    let mut tables = directories.map(|entry| entry.unwrap().path().join("refs.table"));
    let table = tables.find(|path| path.exists()).unwrap();
    let mut bytes = std::fs::read(&table).unwrap();
    bytes[15] ^= 1;
    std::fs::write(&table, bytes).unwrap();
    node.machine().get_ref(&key(1)).unwrap_err();

    // The next snapshot waits for the repair, because an error would stop Raft.
    tokio::spawn(
        node.machine()
            .clone()
            .run_compaction(Task::new("ref-compaction")),
    );
    assert_eq!(node.snapshot().await.meta.last_log_id, Some(log_id(3)));
    assert_eq!(node.rows(), revisions(&[(1, 2), (2, 3)]));
}

mod slow {
    use super::*;

    /// Guarantees P10 and P12: the ref store recovers as soon as the disk is no longer full. The
    /// test discards the store, as `apply` does after a failure.
    #[tokio::test]
    #[ignore = "slow"]
    async fn lost_rows_are_rebuilt_in_the_running_process() {
        for snapshot_at in [None, Some(2), Some(5), Some(9)] {
            let mut node = Node::new();
            node.found().await;
            let mut expected = Vec::new();
            for index in 2..=9 {
                node.set(index, index).await;
                expected.push((index, index));
                if snapshot_at == Some(index) {
                    node.snapshot().await;
                }
            }
            let builder = node.machine().get_snapshot_builder().await;
            let lose = |machine: &StateMachine| {
                let mut applied = machine.shared.applied_state();
                machine.shared.discard_rows(&mut applied);
            };
            lose(node.machine());
            // A read must fail rather than return a stale value or a false miss.
            let error = node.machine().get_ref(&key(2)).unwrap_err();
            assert!(matches!(error, Error::Io { .. }), "{error}");
            // The next batch triggers the rebuild. A resent proposal is still recognized.
            node.apply(10, 9, set(3, 3)).await;
            assert_eq!(node.rows(), revisions(&expected), "{snapshot_at:?}");
            assert_eq!(*node.machine().applied().borrow(), 10);
            assert_eq!(node.machine().state().borrow().cluster, Some(ClusterId(1)));
            // Entries that were in flight get their responses as if nothing had happened.
            node.set(11, 11).await;
            node.set(12, 11).await;
            lose(node.machine());
            let responses = node.machine().rebuild(11, 12).await.unwrap();
            let done = |revision| Response::Done { revision };
            assert_eq!(responses, [done(11), done(12)]);
            // The snapshot that was started on the failed store is built from the new one.
            let mut builder = builder;
            let snapshot = builder.build_snapshot().await.unwrap();
            assert_eq!(snapshot.meta.last_log_id, Some(log_id(12)));
            expected.push((11, 12));
            let mut other = Node::new();
            other.install(&node, &snapshot).await.unwrap();
            assert_eq!(other.rows(), revisions(&expected));
            // A restart trusts the rebuilt store.
            node.open();
            assert_eq!(node.rows(), revisions(&expected));
        }
    }
}
