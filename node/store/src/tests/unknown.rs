//! Data written by newer versions: the whole store is rejected, and left unchanged.

use std::{path::Path, sync::Arc};

use weir_core::{
    Digest,
    blob::{BlobStore, Lease, put_bytes},
    disk::{Disk, read_exact_at},
    testing::{Keep, SimDisk, sample},
};

use super::small;
use crate::{
    LocalStore, OpenError, UnknownFormat, files, fsck,
    layout::{checkpoint, contents, segment::SEGMENT_HEADER, upload_len},
    leases::marker,
    segments,
};

const LARGE: usize = (1 << 20) + 9;

/// Returns the disk of a closed store with a small and a large blob.
async fn filled() -> (SimDisk, [Digest; 2]) {
    let disk = SimDisk::new();
    let store = open(&disk).unwrap();
    let mut stored = [Digest::EMPTY; 2];
    for (digest, len) in stored.iter_mut().zip([1_000, LARGE]) {
        *digest = put_bytes(&*store, sample(len as u64, len)).await.unwrap();
    }
    store.close();
    (disk, stored)
}

fn open(disk: &SimDisk) -> Result<Arc<LocalStore>, OpenError> {
    LocalStore::open(small(), Arc::new(disk.clone()))
}

/// A range of a file that one checksum covers.
struct Sealed<'a> {
    path: &'a Path,
    /// The byte range that the checksum covers.
    covered: std::ops::Range<u64>,
    /// The offset of the checksum, which is excluded from the bytes that it covers.
    crc: u64,
}

impl Sealed<'_> {
    /// Changes one byte, and updates the checksum to match.
    fn change(&self, disk: &SimDisk, at: u64, to: u8) {
        let file = disk.open(self.path).unwrap();
        file.write_at(&[to], at).unwrap();
        let start = self.covered.start;
        let end = self.covered.end;
        let len = (end - start) as usize;
        let mut bytes = read_exact_at(&*file, len, start).unwrap();
        if self.covered.contains(&self.crc) {
            let crc = (self.crc - start) as usize;
            bytes.drain(crc..crc + 4);
        }
        let crc = crc32c::crc32c(&bytes).to_le_bytes();
        file.write_at(&crc, self.crc).unwrap();
    }
}

/// A blob of an unknown version, kind or digest function is treated neither as damage, which would
/// be truncated or quarantined, nor as a CAS blob.
#[tokio::test]
async fn what_a_newer_version_wrote_is_refused_and_stays() {
    let (disk, stored) = filled().await;
    let segment = segments::path(1);
    let file = files::path(&stored[1]);
    let record = Sealed {
        path: &segment,
        covered: SEGMENT_HEADER..SEGMENT_HEADER + upload_len(1_000) - 1_000,
        crc: SEGMENT_HEADER + 20,
    };
    let file_len = upload_len(LARGE as u64);
    let trailer = Sealed {
        path: &file,
        covered: LARGE as u64..file_len - 4,
        crc: file_len - 4,
    };
    let footer = file_len - 80;
    for (sealed, start) in [(record, SEGMENT_HEADER), (trailer, footer)] {
        // The offsets of the version, the kind and the digest function.
        for at in [4, 6, 7] {
            let disk = disk.after_power_cut(disk.operations(), Keep::Everything);
            disk.remove(Path::new(checkpoint::PATH)).unwrap();
            let file = disk.open(sealed.path).unwrap();
            let before = read_exact_at(&*file, 1, start + at).unwrap()[0];
            sealed.change(&disk, start + at, 99);
            let unknown = open(&disk).err().unwrap();
            let is_version = matches!(unknown, OpenError::Unknown(UnknownFormat::Version(99)));
            assert_eq!(is_version, at == 4, "{unknown}");
            assert!(matches!(unknown, OpenError::Unknown(_)), "{unknown}");
            assert!(matches!(fsck::check(&disk), Err(OpenError::Unknown(_))));
            sealed.change(&disk, start + at, before);
            let store = open(&disk).unwrap();
            let missing = store.find_missing(&stored, Lease::SHORT).await.unwrap();
            assert!(missing.is_empty(), "{missing:?}");
        }
    }
}

/// These files cannot be ignored, because last uses and leases are stored nowhere else.
#[tokio::test]
async fn a_newer_checkpoint_or_journal_of_leases_is_refused_and_stays() {
    let (disk, _) = filled().await;
    let dir = Path::new("leases");
    let journal = dir.join(&disk.list(dir).unwrap().last().unwrap().name);
    for (path, version, crc) in [
        (Path::new(checkpoint::PATH), 4, 36),
        (Path::new(marker::PATH), 0, 12),
        (journal.as_path(), 8, 32),
    ] {
        let disk = disk.after_power_cut(disk.operations(), Keep::Everything);
        let covered = 0..crc;
        Sealed { path, covered, crc }.change(&disk, version, 9);
        let unknown = open(&disk).err().unwrap();
        let is_version = matches!(unknown, OpenError::Unknown(UnknownFormat::Version(9)));
        assert!(is_version, "{}: {unknown}", path.display());
        assert!(path == journal || fsck::check(&disk).is_err());
        for path in [
            Path::new(checkpoint::PATH),
            Path::new(marker::PATH),
            journal.as_path(),
        ] {
            disk.open(path).unwrap();
        }
    }
}

/// Blobs that a checkpoint lists are not read from the segments again, and an unknown table of
/// contents would be truncated as if it were a torn write.
#[tokio::test]
async fn unknown_keyspaces_in_tables_and_names_are_refused() {
    let (disk, stored) = filled().await;
    let copy = || disk.after_power_cut(disk.operations(), Keep::Everything);
    let assert_rejected = |disk: &SimDisk| {
        assert!(matches!(open(disk).err(), Some(OpenError::Unknown(_))));
        assert!(matches!(fsck::check(disk), Err(OpenError::Unknown(_))));
    };
    // The first section belongs to a shard without blobs.
    let section = Sealed {
        path: Path::new(checkpoint::PATH),
        covered: 40..56,
        crc: 56,
    };
    let unknown = copy();
    section.change(&unknown, 40, 9);
    assert_rejected(&unknown);

    let unknown = copy();
    unknown.remove(Path::new(checkpoint::PATH)).unwrap();
    let segment = segments::path(1);
    let len = unknown.open(&segment).unwrap().len().unwrap();
    let start = len - contents::Contents::default().len_with(1);
    let table = Sealed {
        path: &segment,
        covered: start..len - 4,
        crc: len - 4,
    };
    table.change(&unknown, start, 9);
    assert_rejected(&unknown);
    assert_eq!(unknown.open(&segment).unwrap().len().unwrap(), len);

    let unknown = copy();
    let file = files::path(&stored[1]);
    let result = format!("{}-9-1-0", file.file_name().unwrap().display());
    unknown.rename(&file, &file.with_file_name(result)).unwrap();
    assert_rejected(&unknown);
}
