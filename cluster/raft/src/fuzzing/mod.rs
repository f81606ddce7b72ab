//! Fuzz targets of the cluster: see [`weir_core::testing::fuzzing`].

mod messages;

use std::{
    path::{Path, PathBuf},
    sync::{Arc, LazyLock},
};

use bytes::Bytes;
use prost::Message;
use tonic::{Code, Status};
use weir_core::{
    Digest, Error, NodeId,
    blob::{ChunkList, ListRecord, Version},
    disk::Disk,
    testing::{Keep, SimDisk, fuzzing::Target},
    text_file,
    types::digest::pack,
};
use weir_journal::{FIRST_MARK, Journal, JournalConfig, JournalError, Record};
use weir_metadata::{
    Ref, RefKey, RefKind, RefValue,
    refs::manifest::{self, ArtifactParts},
};
use weir_proto::cluster::{ListRequest, ListResponse, SummariesResponse};
use weir_replication::{
    peer::codec::{self, inventory},
    retention::rules::Rules,
};

/// The fuzz targets of this crate, by name.
pub const TARGETS: &[Target] = &[
    ("cached_state", cached_state),
    ("chunk_list", chunk_list),
    ("journal", journal),
    ("manifest", manifest),
    ("peer_message", peer_message),
    ("raft_value", messages::value),
    ("ref_key", messages::ref_key),
    ("retention", retention),
    ("snapshot", snapshot),
];

/// A simulated disk whose files are corrupted by a fuzz input before they are read.
pub struct Damage {
    disk: SimDisk,
    files: Vec<PathBuf>,
}

impl Damage {
    /// Copies `disk`, and selects the files in the given directories for corruption.
    #[must_use]
    pub fn of(disk: &SimDisk, directories: &[&str]) -> Self {
        let disk = disk.after_power_cut(disk.operations(), Keep::Everything);
        let mut files = Vec::new();
        for directory in directories.iter().map(Path::new) {
            let entries = disk.list(directory).expect("it is a directory");
            files.extend(entries.iter().map(|entry| directory.join(&entry.name)));
        }
        files.sort();
        Self { disk, files }
    }

    /// Returns a copy of the disk with the writes that `input` describes. Each write consists of a
    /// file number (if its highest bit is set, the offset counts from the end of the file), an
    /// offset (`u16`), a length, and that many bytes.
    #[must_use]
    pub fn apply(&self, mut input: &[u8]) -> SimDisk {
        let disk = self.disk.after_power_cut(0, Keep::Everything);
        while let Some((&[file, low, high, len], rest)) = input.split_first_chunk() {
            let (bytes, rest) = rest.split_at(rest.len().min(len.into()));
            let path = &self.files[usize::from(file & 0x7f) % self.files.len()];
            let opened = disk.open(path).expect("it is there");
            let offset = u64::from(u16::from_le_bytes([low, high]));
            let offset = match (file & 0x80, opened.len()) {
                (0x80, Ok(len)) => len.saturating_sub(offset),
                _ => offset,
            };
            opened
                .write_at(bytes, offset)
                .expect("the disk has free space");
            input = rest;
        }
        disk
    }
}

/// Fuzzes damage to the cached cluster state and to the changes that follow it.
fn cached_state(input: &[u8]) {
    static WRITTEN: LazyLock<Damage> = LazyLock::new(|| {
        let disk = SimDisk::new();
        messages::write_cached_state(&disk).expect("the disk is empty");
        let damage = Damage::of(&disk, &[""]);
        assert_eq!(damage.files.len(), 2, "the change has a file of its own");
        damage
    });
    messages::read_cached_state(&WRITTEN.apply(input));
}

/// Fuzzes chunk list decoding. The input is the size of a chunked blob (`u32`), followed by its
/// chunk table.
fn chunk_list(input: &[u8]) {
    let Some((size, table)) = input.split_first_chunk() else {
        return;
    };
    let record = ListRecord {
        blob: Digest {
            size: u32::from_le_bytes(*size).into(),
            ..Digest::EMPTY
        },
        table: Digest::of(table),
        is_partial: false,
    };
    if let Ok(list) = ChunkList::decode(record, table) {
        let (again, [_, stored]) =
            ChunkList::encode(record.blob.into(), list.chunks().to_vec(), false);
        assert_eq!(again, list);
        let decoded = ListRecord::decode(stored.digest(), stored.bytes());
        assert_eq!(decoded.ok(), Some(record));
    }
}

/// Fuzzes the parser of retention rules. The input is a rules file in any supported encoding.
fn retention(input: &[u8]) {
    if let Ok(text) = text_file::decode(input)
        && let Ok(rules) = Rules::parse(&text)
    {
        let uri = "urn:fdc:buildstream.build:2020:artifact:project/element/key";
        let key = RefKey::new(RefKind::Blob, "release", uri, Vec::new());
        let _ = rules.keep_new(&key);
    }
}

fn journal(input: &[u8]) {
    static WRITTEN: LazyLock<Damage> = LazyLock::new(|| {
        let disk = SimDisk::new();
        let (journal, _) = open_journal(&disk).expect("the disk is empty");
        for kind in [1, 2, 0x80] {
            journal.append_now(vec![Record {
                kind: kind.try_into().expect("not zero"),
                payload: vec![kind; 100],
            }]);
        }
        drop(journal);
        Damage::of(&disk, &[JOURNAL])
    });
    let disk = WRITTEN.apply(input);
    if let Ok((journal, records)) = open_journal(&disk) {
        drop(journal);
        let (_, again) = open_journal(&disk).expect("it was just opened");
        assert_eq!(again, records);
    }
}

const JOURNAL: &str = "log";

/// Journal records, as pairs of kind and payload.
type Records = Vec<(u8, Vec<u8>)>;

/// Opens the journal on `disk` and reads its records. Mark records are omitted, because the journal
/// may repeat them.
fn open_journal(disk: &SimDisk) -> Result<(Journal, Records), JournalError> {
    let config = JournalConfig {
        dir: JOURNAL.into(),
        segment_bytes: 4_096,
    };
    let mut records = Vec::new();
    let journal = Journal::open(Arc::new(disk.clone()), config, &mut |_, kind, payload| {
        if kind < FIRST_MARK {
            records.push((kind, payload.to_vec()));
        }
        Ok(())
    })?;
    Ok((journal, records))
}

fn manifest(input: &[u8]) {
    #[expect(clippy::disallowed_methods, reason = "it is the target")]
    if let Ok(digests) = manifest::decode(input, ArtifactParts::all()) {
        assert!(digests.len() * 40 <= input.len());
    }
}

/// Fuzzes the fields of peer messages that have a custom encoding instead of Protobuf. The first
/// byte of the input selects the field.
fn peer_message(input: &[u8]) {
    let Some((kind, bytes)) = input.split_first() else {
        return;
    };
    match kind % 5 {
        0 => {
            if let Ok(digests) = codec::digests(bytes) {
                assert_eq!(pack(&digests), bytes);
            }
        }
        1 => {
            let page = ListResponse::decode(bytes).unwrap_or_default();
            if let Ok(held) = inventory::unpack_held(page.held.as_ref()) {
                let again = inventory::pack_held(&held);
                assert_eq!(inventory::unpack_held(again.as_ref()).ok(), Some(held));
            }
            if let Ok(summaries) = inventory::unpack_each(&page.summaries) {
                assert_eq!(inventory::pack_each(&summaries), page.summaries);
            }
        }
        2 => {
            let SummariesResponse {
                filled, summaries, ..
            } = SummariesResponse::decode(bytes).unwrap_or_default();
            // The result does not matter, only that decoding does not panic.
            drop(inventory::unpack_summaries(
                Version::default(),
                &filled,
                &summaries,
            ));
        }
        3 => {
            let slots = ListRequest::decode(bytes).unwrap_or_default().slots;
            let queries: Result<Vec<_>, Error> =
                slots.iter().map(inventory::slot_query_of).collect();
            if let Ok(queries) = queries {
                assert_eq!(inventory::slot_queries_message(&queries), slots);
            }
        }
        _ => {
            let details = Bytes::copy_from_slice(bytes);
            let status = Status::with_details(Code::Internal, "", details);
            let error = codec::error::error_of(NodeId(1), &status);
            let again = codec::error::error_of(NodeId(1), &codec::error::status_of(&error));
            let is_own = !matches!(error, Error::Unreachable { .. });
            assert!(!is_own || again.to_string() == error.to_string(), "{error}");
        }
    }
}

fn snapshot(input: &[u8]) {
    static WRITTEN: LazyLock<Damage> = LazyLock::new(|| {
        let disk = SimDisk::new();
        let key = RefKey::new(RefKind::Blob, "i", "u", vec![("q".into(), "v".into())]);
        let value = RefValue {
            digest: Digest::of(b"a"),
            manifest: None,
            index_only: false,
            expire_at: Some(9),
            pushed_at: 5,
            pushed_by: "p".into(),
        };
        let row = Ref::new(value, 3);
        messages::write_snapshot(Arc::new(disk.clone()), key, row).expect("the disk is empty");
        Damage::of(&disk, &["snapshots"])
    });
    let disk: Arc<dyn Disk> = Arc::new(WRITTEN.apply(input));
    // The result does not matter, only that reading does not panic.
    drop(messages::read_snapshot(disk));
}

#[cfg(test)]
mod tests {
    mod slow {
        #[test]
        #[ignore = "slow"]
        fn kept_inputs_and_changes_of_them_break_nothing() {
            weir_core::testing::fuzzing::check_kept(crate::fuzzing::TARGETS);
        }
    }
}
