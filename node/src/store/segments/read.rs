//! Reads of small blobs from segments. Every record is checked against its
//! checksums; a damaged one is quarantined, so that repair brings the blob again.

use std::io;

use bytes::Bytes;
use weir_cluster::{
    Digest, Error,
    journal::disk::{DiskFile, read_exact_at},
};

use super::record::{ALIGN, Header, header_len, record_len};
use crate::store::{
    core::Core,
    index::{Index, Location},
    quarantine::Defect,
};

/// Lookups of a blob that moves meanwhile. Each move is an eviction of its segment.
const LOOKUPS_MAX: u32 = 8;

/// Reads a whole blob if its record is in memory, without waiting for the disk. `None` also if
/// anything is wrong with it: [`read_small`] finds out what.
pub(crate) fn read_cached(core: &Core, digest: &Digest) -> Option<Bytes> {
    let location = core.index.locate(digest)?;
    let segment = core.segments.get(location.segment)?;
    let mut record = vec![0; record_len(digest.size as u32) as usize];
    let offset = u64::from(location.offset) * ALIGN;
    let is_cached = segment
        .cached
        .with(|file| file.read_cached(&mut record, offset))?;
    is_cached.then(|| body(record, digest).ok()?)?
}

/// Reads a whole blob from its segment. Blocks.
pub(crate) fn read_small(core: &Core, digest: &Digest) -> Result<Bytes, Error> {
    for _ in 0..LOOKUPS_MAX {
        let Some(location) = core.index.locate(digest) else {
            return Err(Error::NotFound(*digest));
        };
        let Some(segment) = core.segments.get(location.segment) else {
            continue;
        };
        let file = core.segments.file(&*core.volume.disk, &segment);
        return match file.and_then(|file| read_record(&*file, digest, location.offset)) {
            // Its segment was evicted before the file was opened.
            Err(_) if core.index.locate(digest) != Some(location) => continue,
            Ok(Some(bytes)) => Ok(bytes),
            Ok(None) => Err(core.quarantine_small(digest, location, &Defect::CHECKSUM)),
            Err(error) => Err(core.quarantine_small(digest, location, &Defect::Unread(error))),
        };
    }
    Err(Error::Internal(format!(
        "{digest} is in a segment that is gone"
    )))
}

/// Reads the record of a blob; `None` if it is damaged or another's.
pub(crate) fn read_record(
    file: &dyn DiskFile,
    digest: &Digest,
    offset: u32,
) -> io::Result<Option<Bytes>> {
    let len = record_len(digest.size as u32) as usize;
    body(read_exact_at(file, len, u64::from(offset) * ALIGN)?, digest)
}

/// The bytes of a blob in its record; `None` if it is damaged or another's.
fn body(record: Vec<u8>, digest: &Digest) -> io::Result<Option<Bytes>> {
    let size = digest.size as u32;
    let body = header_len(size)..header_len(size) + size as usize;
    let intact = Header::parse(&record)?
        .is_some_and(|header| header.digest == *digest && header.matches(&record[body.clone()]));
    Ok(intact.then(|| Bytes::from(record).slice(body)))
}

/// Indices of `digests` in the order of the blobs on disk.
pub(crate) fn in_disk_order(index: &Index, digests: &[Digest]) -> Vec<usize> {
    let mut order: Vec<(Option<Location>, usize)> = digests
        .iter()
        .map(|digest| index.locate(digest))
        .zip(0..)
        .collect();
    order.sort_unstable();
    order.into_iter().map(|(_, index)| index).collect()
}
