//! Tests of the replacement of a database by a compaction, with a crash after each step.

use super::*;
use crate::{
    ref_store::{base::BaseWriter, database::STATE_CHANGES, sled_store::SledRefStore},
    state_changes::tests::with_tokens,
};

/// Everything that a ref store holds.
#[derive(Clone, PartialEq, Debug, Default)]
struct Content {
    head: SnapshotHeader,
    refs: BTreeMap<RefKey, Ref>,
}

impl Content {
    fn of(rows: &dyn RowStore) -> Self {
        Self {
            head: SnapshotHeader {
                position: rows.position().unwrap(),
                state: rows.state().unwrap(),
                recent: rows.recent().unwrap(),
            },
            refs: BTreeMap::from_iter(rows.refs_after(None, usize::MAX).unwrap()),
        }
    }

    fn reader(&self) -> Reader {
        snapshot(&self.head, &self.refs)
    }
}

/// A ref store, and what it must hold at each log index.
struct Subject {
    directory: RefStoreDirectory,
    rows: SledRefStore,
    history: Vec<Content>,
    random: SmallRng,
    dir: tempfile::TempDir,
}

impl Subject {
    #[expect(clippy::print_stdout, reason = "the seed is shown if a test fails")]
    fn new(seed: u64) -> Self {
        println!("seed {seed}");
        let dir = tempfile::tempdir().unwrap();
        let directory = RefStoreDirectory::open(dir.path()).unwrap();
        Self {
            rows: directory.create_current().unwrap(),
            directory,
            history: vec![Content::default()],
            random: SmallRng::seed_from_u64(seed),
            dir,
        }
    }

    fn latest(&self) -> Content {
        self.history.last().unwrap().clone()
    }

    fn write(&mut self) {
        write(&self.rows, &mut self.history, &mut self.random);
    }
}

/// Writes ten batches that set and remove a few refs, some of which also change the state.
fn write(rows: &dyn RowStore, history: &mut Vec<Content>, random: &mut SmallRng) {
    for _ in 0..10 {
        let index = history.len() as u64;
        let mut next = history.last().unwrap().clone();
        let changed = key(random.random_range(0..20));
        let new = random.random_bool(0.6).then(|| row(index));
        let batch = Batch {
            refs: [(changed.clone(), new.clone())].into(),
            requests: vec![(index, RequestId(index.into()))],
            state: (index % 3 == 1).then(|| with_tokens(index..index + 5)),
            ..Batch::default()
        };
        rows.write(&batch, &position(index)).unwrap();
        next.refs.remove(&changed);
        next.refs.extend(new.map(|new| (changed, new)));
        next.head.position = position(index);
        next.head.recent.push((index, batch.requests));
        next.head.state = batch.state.unwrap_or(next.head.state);
        history.push(next);
    }
}

/// Copies the files as a killed process leaves them, without what sled still buffers.
fn copy_files(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        if entry.file_type().unwrap().is_dir() {
            copy_files(&entry.path(), &to.join(entry.file_name()))
        } else {
            fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
        }
    }
}

/// Starts on a copy of `dir`, and returns the log index that it is at. It must hold exactly the
/// content of that index, and nothing else may be left. A power cut empties all unsynced files.
fn start_after_crash(dir: &Path, history: &[Content], is_power_cut: bool) -> u64 {
    let copy = tempfile::tempdir().unwrap();
    copy_files(dir, copy.path());
    if is_power_cut {
        let marker = copy.path().join("current");
        fs::write(&marker, fs::read_to_string(&marker).unwrap() + "-another").unwrap();
        for name in database_dirs(copy.path()) {
            for file in ["db", STATE_CHANGES] {
                fs::write(copy.path().join(&name).join(file), "").unwrap();
            }
        }
    }
    let (_, rows) = open(copy.path());
    let index = rows.position().unwrap().index();
    assert!(Content::of(&*rows) == history[index as usize], "at {index}");
    assert_eq!(database_dirs(copy.path()).len(), 1);
    index
}

#[test]
fn a_kill_right_after_the_switch_finds_the_copied_changes() {
    let mut subject = Subject::new(2);
    subject.write();
    let snapshot = subject.latest();
    subject.write();
    let rows = &subject.rows;
    rows.compact(&snapshot.head, snapshot.reader()).unwrap();
    let index = start_after_crash(subject.dir.path(), &subject.history, false);
    assert_eq!(index, 20);
}

/// sled silently drops everything after a damaged record, even in a database that was complete.
#[test]
fn a_database_that_has_lost_its_copied_changes_is_not_believed() {
    let mut subject = Subject::new(8);
    subject.write();
    let snapshot = subject.latest();
    subject.write();
    let rows = &subject.rows;
    let dir = subject.dir.path();
    let old = rows.database().directory.path();
    let mut replacement = rows.replacement().unwrap();
    replacement.fill(&snapshot.head, snapshot.reader()).unwrap();
    replacement.mirror().unwrap();
    write(rows, &mut subject.history, &mut subject.random);
    let new = database_dirs(dir)
        .into_iter()
        .find(|dir| !old.ends_with(dir));
    // With this marker, the new database is flushed and stays when it is dropped.
    fs::write(dir.join("current"), format!("closed {}", new.unwrap())).unwrap();
    drop(replacement);
    assert_eq!(start_after_crash(dir, &subject.history, false), 10);
}

#[test]
fn a_compaction_displaces_neither_an_installed_snapshot_nor_a_rebuilt_store() {
    type Takeover = fn(&RefStoreDirectory) -> Arc<dyn RowStore>;
    let takeovers: [Takeover; 2] = [
        |directory| directory.recreate().unwrap(),
        |directory| directory.create_spare().unwrap(),
    ];
    for take_over in takeovers {
        let mut subject = Subject::new(3);
        subject.write();
        let snapshot = subject.latest();
        let mut replacement = subject.rows.replacement().unwrap();
        replacement.fill(&snapshot.head, snapshot.reader()).unwrap();
        replacement.mirror().unwrap();
        replacement.copy().unwrap();
        let other = take_over(&subject.directory);
        finish(&*other, 99);
        other.make_current().unwrap();
        assert!(replacement.switch().unwrap().is_none());
        drop((subject.rows, other));
        assert_eq!(database_dirs(subject.dir.path()).len(), 1);
        assert_eq!(open(subject.dir.path()).1.position().unwrap().index(), 99);
    }
}

#[test]
fn a_store_that_is_closed_during_a_compaction_stays_closed() {
    let mut subject = Subject::new(4);
    subject.write();
    let snapshot = subject.latest();
    let mut replacement = subject.rows.replacement().unwrap();
    replacement.fill(&snapshot.head, snapshot.reader()).unwrap();
    replacement.mirror().unwrap();
    replacement.copy().unwrap();
    subject.rows.close().unwrap();
    assert!(replacement.switch().is_err());
    let [name] = &database_dirs(subject.dir.path())[..] else {
        panic!("expected exactly one database directory");
    };
    let marker = fs::read_to_string(subject.dir.path().join("current")).unwrap();
    assert_eq!(marker, format!("closed {name}"));
}

#[test]
fn a_compaction_does_not_turn_a_failed_batch_into_a_complete_one() {
    let mut subject = Subject::new(9);
    subject.write();
    let snapshot = subject.latest();
    let rows = &subject.rows;
    rows.database().break_state_changes();
    let batch = Batch {
        state: Some(ClusterState::default()),
        ..set_both(11)
    };
    rows.write(&batch, &position(11)).unwrap_err();
    rows.compact(&snapshot.head, snapshot.reader()).unwrap_err();
    start_after_crash(subject.dir.path(), &subject.history, false);
}

/// After damage to one segment, sled recovers the later ones, including the newest position.
#[test]
fn a_database_that_has_lost_a_row_is_reported_and_not_believed() {
    let mut subject = Subject::new(5);
    subject.write();
    let snapshot = subject.latest();
    let rows = &subject.rows;
    rows.compact(&snapshot.head, snapshot.reader()).unwrap();
    subject.write();
    subject.rows.database().lose_change();
    subject.rows.close().unwrap();
    let dir = subject.dir.path();
    let scratch = tempfile::tempdir().unwrap();
    let damage = crate::check_applied_state(dir, scratch.path()).unwrap();
    assert!(damage.unwrap().contains("checksum"));
    assert_eq!(start_after_crash(dir, &subject.history, false), 10);
}

#[test]
fn damaged_changes_of_the_state_are_not_believed() {
    let damages: [fn(&mut Vec<u8>); 2] = [
        |bytes| bytes[20] ^= 1,
        |bytes| bytes.truncate(bytes.len() - 1),
    ];
    for damage in damages {
        let mut subject = Subject::new(5);
        subject.write();
        let snapshot = subject.latest();
        let rows = &subject.rows;
        rows.compact(&snapshot.head, snapshot.reader()).unwrap();
        subject.write();
        subject.rows.close().unwrap();
        let path = subject.rows.database().directory.path().join(STATE_CHANGES);
        let mut bytes = fs::read(&path).unwrap();
        damage(&mut bytes);
        fs::write(path, bytes).unwrap();
        let index = start_after_crash(subject.dir.path(), &subject.history, false);
        assert_eq!(index, 10);
    }
}

/// Writes a closed database as releases up to 1.3 do, with a file that their sled has leaked. It
/// has a table of `base`, and still has the changes that the table includes.
fn write_earlier_layout(dir: &Path, base: &Content, latest: &Content) {
    let path = dir.join("rows-1");
    let db = sled::open(&path).unwrap();
    let mut table = BaseWriter::create(&path).unwrap();
    let rows = Vec::from_iter(base.refs.clone().into_iter().map(Row::of_ref));
    table.extend(&rows).unwrap();
    table.finish(&base.head).unwrap();
    let insert = |tree: &str, key: &[u8], value: Vec<u8>| {
        db.open_tree(tree).unwrap().insert(key, value).unwrap();
    };
    for key in base.refs.keys().chain(latest.refs.keys()) {
        let row = latest.refs.get(key);
        let index = row.map_or(latest.head.position.index(), |row| row.revision);
        let row = row.map(codec::encode).unwrap_or_default();
        let change = [&index.to_be_bytes()[..], &row].concat();
        insert("changes", &encode_key(key), change);
    }
    for (last, requests) in &latest.head.recent {
        insert("recent", &last.to_be_bytes(), codec::encode(requests));
    }
    insert("meta", b"state", codec::encode(&latest.head.state));
    insert("meta", b"position", codec::encode(&latest.head.position));
    db.flush().unwrap();
    fs::write(path.join("blobs/1"), "leaked").unwrap();
    fs::write(dir.join("current"), "closed rows-1").unwrap();
}

#[test]
fn the_database_of_an_earlier_release_opens_whole_and_is_replaced_at_once() {
    let mut subject = Subject::new(6);
    subject.write();
    subject.write();
    let history = &mut subject.history;
    let random = &mut subject.random;
    let [written, dir] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    write_earlier_layout(written.path(), &history[10], &history[20]);
    copy_files(written.path(), dir.path());
    let (_, rows) = open(dir.path());
    assert!(Content::of(&*rows) == history[20]);
    write(&*rows, history, random);
    drop(rows);

    let (_, rows) = open(dir.path());
    assert!(Content::of(&*rows) == history[30]);
    assert!(rows.needs_snapshot(10));
    assert!(!rows.needs_snapshot(15), "a compaction is due instead");
    let snapshot = &history[15];
    rows.compact(&snapshot.head, snapshot.reader()).unwrap();
    assert!(!rows.needs_snapshot(15));
    assert!(!dir.path().join("rows-1").exists());
    assert!(Content::of(&*rows) == history[30]);
}

/// An earlier release that could decode the position would start with an empty cluster state.
#[test]
fn an_earlier_release_finds_no_position_that_it_can_decode() {
    let mut subject = Subject::new(7);
    subject.write();
    subject.rows.close().unwrap();
    let copy = tempfile::tempdir().unwrap();
    copy_files(&subject.rows.database().directory.path(), copy.path());
    let db = sled::open(copy.path()).unwrap();
    let stored = db.open_tree("meta").unwrap().get("position").unwrap();
    decode::<Position>(&stored.unwrap()).unwrap_err();
}

/// Returns the number of bytes in all files below `dir`, without the zeros at their ends.
fn used_bytes(dir: &Path) -> usize {
    let used = |entry: fs::DirEntry| {
        if entry.file_type().unwrap().is_dir() {
            used_bytes(&entry.path())
        } else {
            let bytes = fs::read(entry.path()).unwrap();
            bytes
                .iter()
                .rposition(|byte| *byte != 0)
                .map_or(0, |at| at + 1)
        }
    };
    let entries = fs::read_dir(dir).unwrap();
    entries.map(Result::unwrap).map(used).sum()
}

#[test]
fn tokens_and_rules_add_nothing_to_the_cost_of_pushes_and_restarts() {
    let growth = |state: ClusterState| {
        let dir = tempfile::tempdir().unwrap();
        let batch = Batch {
            state: Some(state),
            ..Batch::default()
        };
        open(dir.path()).1.write(&batch, &position(1)).unwrap();
        let before = used_bytes(dir.path());
        for restart in 1..=4 {
            let (_, rows) = open(dir.path());
            (0..30).for_each(|push| set(&*rows, restart * 100 + push));
        }
        used_bytes(dir.path()) - before
    };
    let plain = growth(Default::default());
    let large = growth(with_tokens(0..2_000));
    assert!(large < plain + plain / 2, "{large} instead of {plain}");
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_crash_after_any_step_leaves_the_whole_content_of_one_log_position() {
        let mut subject = Subject::new(1);
        let mut base = 0;
        for _ in 0..2 {
            subject.write();
            let snapshot = subject.latest();
            let Subject {
                rows,
                history,
                random,
                dir,
                ..
            } = &mut subject;
            let mut crash = |base: u64| {
                // The flush makes the outcome of the first kill exact. The second loses some batches.
                rows.database().flush().unwrap();
                let flushed = history.len() as u64 - 1;
                assert_eq!(start_after_crash(dir.path(), history, false), flushed);
                write(rows, history, random);
                let index = start_after_crash(dir.path(), history, false);
                assert!(index >= flushed || index == base, "{index}");
                assert_eq!(start_after_crash(dir.path(), history, true), base);
                assert!(Content::of(rows) == *history.last().unwrap());
            };
            let mut replacement = rows.replacement().unwrap();
            crash(base);
            replacement.fill(&snapshot.head, snapshot.reader()).unwrap();
            crash(base);
            replacement.mirror().unwrap();
            crash(base);
            replacement.copy().unwrap();
            crash(base);
            let old = replacement.switch().unwrap().unwrap();
            base = snapshot.head.position.index();
            crash(base);
            assert_eq!(database_dirs(dir.path()).len(), 2);
            drop(old);
            assert_eq!(database_dirs(dir.path()).len(), 1);
            crash(base);
        }
    }
}
