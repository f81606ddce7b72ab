mod replacement;
mod slow;

use std::{
    fs,
    path::Path,
    sync::{
        RwLock,
        atomic::{AtomicBool, Ordering},
    },
};

use rand::{RngExt, SeedableRng, rngs::SmallRng};
use weir_core::{Digest, testing::SimDisk};
use weir_metadata::{RefKind, RefValue};

use super::*;
use crate::{snapshot::Snapshots, types::CommittedLeaderId};

pub(crate) fn key(number: u64) -> RefKey {
    RefKey::new(RefKind::Blob, "", format!("uri-{number}"), vec![])
}

pub(crate) fn value(number: u64) -> RefValue {
    RefValue {
        digest: Digest::of(&number.to_be_bytes()),
        manifest: None,
        index_only: false,
        expire_at: None,
        pushed_at: 0,
        pushed_by: String::new(),
    }
}

fn row(revision: u64) -> Ref {
    Ref::new(value(revision), revision)
}

pub(crate) fn position(index: u64) -> Position {
    Position {
        last: Some(LogId {
            leader_id: CommittedLeaderId { term: 1 },
            index,
        }),
        ..Position::default()
    }
}

fn set(rows: &dyn RowStore, index: u64) {
    let batch = Batch {
        refs: BTreeMap::from([(key(index), Some(row(index)))]),
        ..Batch::default()
    };
    rows.write(&batch, &position(index)).unwrap();
}

fn finish(rows: &dyn RowStore, index: u64) {
    let head = SnapshotHeader {
        position: position(index),
        ..SnapshotHeader::default()
    };
    rows.finish(&head).unwrap();
}

fn open(dir: &Path) -> (RefStoreDirectory, Arc<dyn RowStore>) {
    let directory = RefStoreDirectory::open(dir).unwrap();
    let rows = directory.open().unwrap();
    (directory, rows)
}

/// Returns the names of the database directories in `dir`.
fn database_dirs(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name != "current").collect()
}

#[test]
fn rows_are_thrown_away_unless_they_may_be_believed() {
    for (text, is_trusted) in [
        (None, true), // open in this boot: the process was killed
        (Some("closed ROWS"), true),
        (Some("opening ROWS BOOT 1"), true),
        (Some("opening ROWS BOOT 2"), false), // damage ends the process
        (Some("open ROWS another-boot"), false),
        (Some("nonsense"), false),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let (_, rows) = open(dir.path());
        set(&*rows, 7);
        // Dropping the database flushes it to its files.
        drop(rows);
        if let Some(text) = text {
            let [rows] = &database_dirs(dir.path())[..] else {
                panic!("expected exactly one database directory");
            };
            let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
            let text = text.replace("ROWS", rows).replace("BOOT", boot.trim());
            fs::write(dir.path().join("current"), text).unwrap();
        }
        let (_, rows) = open(dir.path());
        let expected = if is_trusted { 7 } else { 0 };
        assert_eq!(rows.position().unwrap().index(), expected, "{text:?}");
        assert_eq!(rows.get(&key(7)).unwrap().is_some(), is_trusted, "{text:?}");
        assert_eq!(database_dirs(dir.path()).len(), 1, "{text:?}");
    }
}

#[test]
fn a_database_that_is_still_locked_is_not_taken_for_damaged() {
    let dir = tempfile::tempdir().unwrap();
    let (_, rows) = open(dir.path());
    set(&*rows, 7);
    drop(rows);
    let name = database_dirs(dir.path()).remove(0);
    let data_file = fs::File::open(dir.path().join(name).join("db")).unwrap();
    data_file.lock().unwrap();
    std::thread::scope(|scope| {
        let opening = scope.spawn(|| open(dir.path()).1);
        std::thread::sleep(std::time::Duration::from_millis(200));
        data_file.unlock().unwrap();
        assert_eq!(opening.join().unwrap().position().unwrap().index(), 7);
    });
}

fn set_both(revision: u64) -> Batch {
    Batch {
        refs: [1, 2]
            .map(|number| (key(number), Some(row(revision))))
            .into(),
        ..Batch::default()
    }
}

#[test]
fn no_start_finds_a_part_of_a_batch() {
    let dir = tempfile::tempdir().unwrap();
    let rows = RefStoreDirectory::open(dir.path())
        .unwrap()
        .create_current()
        .unwrap();
    set(&rows, 7);
    rows.database().write_half(&set_both(8), 8).unwrap();
    drop(rows);
    let (_, rows) = open(dir.path());
    assert_eq!(rows.position().unwrap().index(), 0);
    assert_eq!(rows.refs_after(None, 9).unwrap(), []);
}

#[test]
fn no_reader_finds_a_part_of_a_batch() {
    let dir = tempfile::tempdir().unwrap();
    let (_, rows) = open(dir.path());
    let write = |index| rows.write(&set_both(index), &position(index)).unwrap();
    let revision = |number| rows.get(&key(number)).unwrap().map(|row| row.revision);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| (1..2_000).for_each(write));
        while !writer.is_finished() {
            assert!(revision(1) <= revision(2));
            rows.position().unwrap();
        }
    });
}

#[test]
fn closed_rows_are_believed_after_the_machine_was_off() {
    let dir = tempfile::tempdir().unwrap();
    let mark = || fs::read_to_string(dir.path().join("current")).unwrap();
    let (_, rows) = open(dir.path());
    set(&*rows, 7);
    rows.close().unwrap();
    assert!(mark().starts_with("closed "), "{}", mark());
    drop(rows);
    let (_, rows) = open(dir.path());
    assert_eq!(rows.position().unwrap().index(), 7);
    // The database is in use again, so the marker must no longer say that it is closed.
    assert!(mark().starts_with("open "), "{}", mark());
}

#[test]
fn a_reader_never_misses_a_row_that_is_there_before_and_after_a_takeover() {
    const ROWS: u64 = 200;
    let dir = tempfile::tempdir().unwrap();
    let (directory, rows) = open(dir.path());
    (1..=ROWS).for_each(|index| set(&*rows, index));
    let counts = RwLock::new(rows);
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(Ordering::SeqCst) {
                for number in 1..=ROWS {
                    let rows = Arc::clone(&counts.read().unwrap());
                    let found = rows.get(&key(number)).unwrap();
                    assert!(found.is_some(), "row {number} is missing for a moment");
                }
            }
        });
        for round in 1..=5 {
            let refs = (1..=ROWS).map(|number| (key(number), row(round * 1_000 + number)));
            let rows = directory.create_spare().unwrap();
            let filled = rows.fill(
                BTreeMap::from_iter(refs)
                    .into_iter()
                    .map(Row::of_ref)
                    .collect(),
            );
            finish(&*rows, round * 1_000);
            // Set the flag before the unwrap can panic, or the reader would loop forever.
            done.store(round == 5 || filled.is_err(), Ordering::SeqCst);
            filled.unwrap();
            rows.make_current().unwrap();
            *counts.write().unwrap() = rows;
        }
    });
    let rows = counts.into_inner().unwrap();
    assert_eq!(rows.get(&key(3)).unwrap().unwrap().revision, 5_003);
    assert_eq!(database_dirs(dir.path()).len(), 1, "old rows are left");
}

#[test]
fn refs_are_read_page_by_page_each_once() {
    let dir = tempfile::tempdir().unwrap();
    let (_, rows) = open(dir.path());
    (1..=7).for_each(|index| set(&*rows, index));
    let mut seen = Vec::new();
    loop {
        let last = seen.last().map(|(key, _)| key);
        let page = rows.refs_after(last, 3).unwrap();
        seen.extend_from_slice(&page);
        if page.len() < 3 {
            break;
        }
    }
    let all: Vec<_> = rows.refs_after(None, usize::MAX).unwrap();
    assert_eq!(all.len(), 7);
    assert_eq!(seen, all);
    // Continue after a key that does not exist.
    let between = RefKey::new(RefKind::Blob, "", "uri-33", vec![]);
    assert_eq!(rows.refs_after(Some(&between), 1).unwrap()[0].0, key(4));
}

#[test]
fn rows_that_do_not_take_over_leave_nothing_and_the_old_ones_stay() {
    let dir = tempfile::tempdir().unwrap();
    let (directory, rows) = open(dir.path());
    set(&*rows, 7);
    let create_spare = directory.create_spare().unwrap();
    create_spare
        .fill(vec![Row::of_ref((key(8), row(8)))])
        .unwrap();
    assert_eq!(database_dirs(dir.path()).len(), 2);
    drop(create_spare);
    assert_eq!(database_dirs(dir.path()).len(), 1);
    // The process may also exit before it removes an old database.
    fs::create_dir(dir.path().join("rows-1")).unwrap();
    drop(rows);
    let (_, rows) = open(dir.path());
    assert_eq!(rows.position().unwrap().index(), 7);
    assert_eq!(database_dirs(dir.path()).len(), 1);
    // A database that became current before it was complete looks like that of a new node.
    let torn = directory.create_spare().unwrap();
    torn.fill(vec![Row::of_ref((key(8), row(8)))]).unwrap();
    torn.make_current().unwrap();
    drop((rows, torn));
    let (_, rows) = open(dir.path());
    assert_eq!(rows.position().unwrap().index(), 0);
}

/// Writes a snapshot, and returns a reader of its refs.
fn snapshot(head: &SnapshotHeader, refs: &BTreeMap<RefKey, Ref>) -> Reader {
    let snapshots = Snapshots::open(Arc::new(SimDisk::new())).unwrap();
    let mut writer = snapshots.write(head).unwrap();
    for (key, row) in refs.clone() {
        writer.push(Row::of_ref((key, row))).unwrap();
    }
    let file = snapshots.publish(&head.position, writer.finish().unwrap());
    snapshots.read(&file.unwrap()).unwrap().1
}

/// Compacts the database with a snapshot that contains `refs`.
fn compact(rows: &dyn RowStore, index: u64, refs: &BTreeMap<RefKey, Ref>) {
    let head = SnapshotHeader {
        position: position(index),
        ..SnapshotHeader::default()
    };
    assert!(rows.should_compact(&head.position).unwrap());
    rows.compact(&head, snapshot(&head, refs)).unwrap();
    assert!(!rows.should_compact(&head.position).unwrap());
}

#[test]
fn rows_read_like_a_map_while_they_are_changed_and_compacted() {
    const KEYS: u64 = 60;
    let dir = tempfile::tempdir().unwrap();
    let rows = RefStoreDirectory::open(dir.path())
        .unwrap()
        .create_current()
        .unwrap();
    let mut random = SmallRng::seed_from_u64(1);
    let mut model = BTreeMap::new();
    let mut index = 0;
    for _ in 0..20 {
        std::thread::scope(|scope| {
            let rows = &rows;
            let snapshot = model.clone();
            if index > 0 {
                scope.spawn(move || compact(rows, index, &snapshot));
            }
            for _ in 0..50 {
                index += 1;
                let [changed, queried] = [(); 2].map(|()| key(random.random_range(0..KEYS)));
                let new = random.random_bool(0.6).then(|| row(index));
                model.remove(&changed);
                model.extend(new.clone().map(|new| (changed.clone(), new)));
                let batch = Batch {
                    refs: [(changed, new)].into(),
                    ..Batch::default()
                };
                rows.write(&batch, &position(index)).unwrap();

                assert_eq!(rows.get(&queried).unwrap().as_ref(), model.get(&queried));
                let limit = random.random_range(0..20);
                let behind = model.clone().into_iter().filter(|(key, _)| *key > queried);
                let expected = Vec::from_iter(behind.take(limit));
                assert_eq!(rows.refs_after(Some(&queried), limit).unwrap(), expected);
            }
        });
    }
    compact(&rows, index, &model);
    assert_eq!(rows.database().changes(), 0, "sled grows with the history");
    assert_eq!(
        rows.refs_after(None, usize::MAX).unwrap(),
        Vec::from_iter(model)
    );
    assert!(
        !rows.should_compact(&position(index + 1)).unwrap(),
        "it is ahead of the rows"
    );
}

#[test]
fn a_power_cut_leaves_the_base_and_a_lost_base_leaves_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (_, rows) = open(dir.path());
    (1..=2).for_each(|index| set(&*rows, index));
    compact(&*rows, 1, &[(key(1), row(1))].into());
    drop(rows);
    let marker = format!("open {} another-boot", database_dirs(dir.path())[0]);
    fs::write(dir.path().join("current"), marker).unwrap();
    let (_, rows) = open(dir.path());
    assert_eq!(rows.position().unwrap(), position(1));
    assert_eq!(rows.refs_after(None, 9).unwrap(), [(key(1), row(1))]);

    set(&*rows, 2);
    drop(rows);
    let [dir_name] = &database_dirs(dir.path())[..] else {
        panic!("expected exactly one database directory")
    };
    fs::remove_file(dir.path().join(dir_name).join(base::NAME)).unwrap();
    let (_, rows) = open(dir.path());
    assert_eq!(
        rows.position().unwrap().index(),
        0,
        "changes alone were believed"
    );
}
