//! Fuzz targets of the objects in a bucket: see [`weir_core::testing::fuzzing`].

use std::io::Write;

use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use weir_core::{Digest, testing::fuzzing::Target, types::digest::hex};
use weir_metadata::archive::PackId;

use crate::{
    backup_format::{Head, SavedRef, VERSION, Verified, Writer, scan},
    pack::{PackBuilder, PackFile, Table},
};

/// The fuzz targets of this crate.
pub const TARGETS: &[Target] = &[
    ("backup", backup),
    ("backup_chain", backup_chain),
    ("pack", pack),
];

/// Fuzzes the reader of plain and compressed backups. The refs that it reads must survive being
/// written to a new backup, whether or not the input's checksum matches.
fn backup(input: &[u8]) {
    let mut rows = Vec::new();
    let _ = scan(input, |saved, table| {
        rows.push(saved.row_with(table.at(&saved.releases)));
        Ok(())
    });
    let head = input
        .split(|byte| *byte == b'\n')
        .next()
        .unwrap_or_default();
    let Ok(head) = serde_json::from_slice::<Head>(head) else {
        return;
    };
    let mut writer = Writer::begin(Vec::new(), &head).expect("memory has space");
    for row in &rows {
        writer.add(row.clone()).expect("memory has space");
    }
    let written = writer.finish(None, "").expect("memory has space");
    let mut expected = rows.iter();
    let scanned = scan(&written[..], |SavedRef { row, .. }, _| {
        let before = expected.next().expect("no ref is added");
        assert_eq!((&row.uri, &row.blob), (&before.uri, &before.blob));
        Ok(())
    });
    let is_full = (1..=VERSION).contains(&head.weir_backup);
    if is_full && head.base.is_some() {
        assert!(scanned.is_err(), "only an increment may name a base");
    } else if is_full && head.trust.is_none_or(|trust| trust.check().is_ok()) {
        assert_eq!(
            scanned.expect("it was just written").count,
            rows.len() as u64
        );
    }
}

/// Fuzzes the merging of an increment with its bases. The input is up to four backups without their
/// last lines, newest first and separated by empty lines. A chain that is accepted must be readable
/// to its end, and have at least the refs of its newest backup.
fn backup_chain(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    let mut parts = text.split("\n\n").take(4).map_while(read_completed);
    let Some(newest) = parts.next() else {
        return;
    };
    let own = newest.summary.count;
    let Ok(chain) = newest.with_bases(parts.collect()) else {
        return;
    };
    let table = &chain.summary.releases;
    let mut count = 0_u64;
    for saved in chain.refs().expect("it was verified") {
        let releases = saved.expect("it was verified").releases;
        assert_eq!(table.at(&releases).count(), releases.iter().count());
        count += 1;
    }
    assert!(count == chain.summary.count && count >= own);
    let mut records = chain.records().expect("it was verified");
    assert!(records.all(|record| record.is_ok()));
}

/// Appends a last line with the correct count and checksum to a backup, and reads the result.
fn read_completed(text: &str) -> Option<Verified> {
    let text = format!("{}\n", text.trim_end());
    let mut refs = 0_u64;
    let _ = scan(text.as_bytes(), |_, _| {
        refs += 1;
        Ok(())
    });
    let sha256 = hex(&Sha256::digest(&text));
    let mut file = tempfile::tempfile().expect("a temporary file can be created");
    writeln!(file, r#"{text}{{"refs":{refs},"sha256":"{sha256}"}}"#).expect("the disk has space");
    Verified::read(file).ok()
}

/// Fuzzes the pack parser. The input is the length of the table (u16) followed by the pack; a
/// matching name is generated.
fn pack(input: &[u8]) {
    let Some((len, pack)) = input.split_first_chunk() else {
        return;
    };
    let bytes = &pack[..pack.len().min(u16::from_le_bytes(*len).into())];
    let id = bytes.get(9..).and_then(<[u8]>::first_chunk);
    let file = PackFile {
        id: PackId(id.copied().map_or(0, u64::from_be_bytes)),
        table: Digest::of(bytes),
        size: pack.len() as u64,
    };
    let Ok(table) = Table::parse(&file, bytes) else {
        return;
    };
    let mut builder = PackBuilder::default();
    for entry in &table.entries {
        let range = entry.range();
        let stored = Bytes::copy_from_slice(&pack[range.start as usize..range.end as usize]);
        assert!(table.entry(entry.blob).is_some());
        drop(entry.decode(stored.clone()));
        builder.add(entry.blob, stored);
    }
    for list in &table.lists {
        assert!(table.list(list.blob).is_some());
        builder.add_list(list);
    }
    let (file, bytes, _) = builder.finish(file.id);
    let again = Table::parse(&file, bytes.bytes()).expect("it was just written");
    assert!(again.cut_off.is_empty() && again.blobs().eq(table.blobs()));
}

#[cfg(test)]
mod tests {
    mod slow {
        #[test]
        #[ignore = "slow"]
        fn kept_inputs_and_changes_of_them_break_nothing() {
            weir_core::testing::fuzzing::check_kept(super::super::TARGETS);
        }
    }
}
