//! Backups of the cluster's state in the bucket: the format of `weir backup`, compressed with zstd.

mod chain;
mod composer;
mod contents;
mod names;
#[cfg(test)]
mod tests;

use std::{
    io::{self, Read, Write},
    mem,
};

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use sha2::{Digest, Sha256};
use weir_core::{blocking::block_on, task::spawn_blocking};
use weir_listener::spool::{Spool, SpoolFile};
use weir_metadata::{Ref, RefKey, refs::rows::ref_of_row};

pub(super) use self::{
    chain::Chain,
    contents::{Contents, decisions_hash},
    names::{DIRECTORY, last_of_refs, with_bases},
};
pub use self::{
    composer::Composer,
    names::{Backup, split_url},
};
use super::bucket::{Bucket, BucketError, Object, ObjectStream};
use crate::{
    backup_format::{self, Positions, ReleaseTable, SavedRef, Summary},
    bucket::Tag,
};

/// Maximum number of compressed bytes held in memory. A larger backup is uploaded in parts of this
/// size.
const PART_BYTES: usize = if cfg!(test) { 64 << 10 } else { 8 << 20 };

/// An archived ref of a backup.
pub(super) struct ArchivedRef {
    pub(super) key: RefKey,
    /// The ref's value. The only pin it can contain is the operators' unnamed pin.
    pub(super) found: Ref,
    pub(super) releases: Positions,
}

/// Deletes the backups from before the Unix time `oldest` that no ref needs, and thins out the
/// newer ones. Returns the first deletion that the bucket rejected, if any.
pub(super) async fn prune(
    bucket: &Bucket,
    newest_first: &[Backup],
    oldest: u64,
) -> Result<Option<BucketError>, BucketError> {
    let mut rejection = None;
    for backup in names::surplus(newest_first, oldest) {
        match bucket.delete(&backup.name).await {
            Err(error) if error.is_rejection() => rejection = rejection.or(Some(error)),
            deleted => deleted?,
        }
    }
    Ok(rejection)
}

/// Reads a backup and returns only its summary. The errors are the same as for [`archived_refs`].
pub(super) async fn summary(
    bucket: &Bucket,
    name: &str,
) -> anyhow::Result<anyhow::Result<Summary>> {
    let read = archived_refs(bucket, name, |_, _| false).await?;
    Ok(read.map(|(summary, _)| summary))
}

/// Reads a backup, and returns its summary and the archived refs that `select` accepts. The inner
/// error means that the backup is damaged, the outer one that it cannot be read right now.
pub(super) async fn archived_refs(
    bucket: &Bucket,
    name: &str,
    mut select: impl FnMut(&ArchivedRef, &ReleaseTable) -> bool + Send + 'static,
) -> anyhow::Result<anyhow::Result<(Summary, Vec<ArchivedRef>)>> {
    let mut download = Download {
        object: bucket.get(name, None).await?.fuse().boxed(),
        rest: Bytes::new(),
        failure: None,
    };
    let read = move || {
        let mut refs = Vec::new();
        let visit = |SavedRef { row, releases }, table: &ReleaseTable| {
            if row.archive != 0 {
                let (key, found) = ref_of_row(row, 0).map_err(anyhow::Error::msg)?;
                let saved = ArchivedRef {
                    key,
                    found,
                    releases,
                };
                refs.extend(select(&saved, table).then_some(saved));
            }
            Ok(())
        };
        let summary = backup_format::scan(&mut download, visit);
        (summary.map(|summary| (summary, refs)), download.failure)
    };
    match spawn_blocking(read).await? {
        (_, Some(failure)) => Err(failure.into()),
        (read, None) => Ok(read),
    }
}

/// Lists the backups, newest first. Other objects in their directory are ignored.
pub async fn list(bucket: &Bucket) -> Result<Vec<Backup>, BucketError> {
    let objects = objects(bucket).await?.into_iter();
    Ok(objects.map(|(backup, _)| backup).collect())
}

/// Lists the backups like [`list`], but with the size and ETag hash of each object.
pub(super) async fn objects(bucket: &Bucket) -> Result<Vec<(Backup, Object)>, BucketError> {
    let objects = bucket.list(DIRECTORY).await?.into_iter();
    let backups = objects.filter_map(|object| Some((Backup::parse(&object.name)?, object)));
    let mut backups: Vec<_> = backups.collect();
    backups.sort_unstable_by(|one, other| other.0.cmp(&one.0));
    Ok(backups)
}

/// Generates and compresses a backup. Its name depends on its contents, and is signed together with
/// them.
pub(super) async fn compose(
    mut composer: Composer,
    spool: &Spool,
    name: impl FnOnce(&Contents) -> anyhow::Result<Backup>,
) -> anyhow::Result<(Draft, Backup, Composer)> {
    let mut encoder = zstd::Encoder::new(Vec::new(), zstd::DEFAULT_COMPRESSION_LEVEL)?;
    let mut draft = Draft::default();
    while let Some((text, _)) = composer.next_part().await? {
        encoder = spawn_blocking(move || encoder.write_all(&text).map(|()| encoder)).await??;
        draft.append(mem::take(encoder.get_mut()), spool).await?;
    }
    let backup = name(&composer.contents)?;
    let name = backup.name.clone();
    let end = spawn_blocking(move || {
        encoder.write_all(&composer.end(&name)?.0)?;
        anyhow::Ok((encoder.finish()?, composer))
    });
    let (end, composer) = end.await??;
    draft.append(end, spool).await?;
    Ok((draft, backup, composer))
}

/// A compressed backup that has not been uploaded yet. A small one stays in memory, so that backups
/// also work when the disk is full.
#[derive(Default)]
pub(super) struct Draft {
    file: Option<SpoolFile>,
    /// Number of parts in `file`, each of [`PART_BYTES`].
    parts: usize,
    /// The bytes that follow the parts in `file`.
    tail: Vec<u8>,
    sum: Sha256,
}

impl Draft {
    async fn append(&mut self, bytes: Vec<u8>, spool: &Spool) -> anyhow::Result<()> {
        const NO_FILE: &str = "cannot write the backup to a temporary file";
        self.sum.update(&bytes);
        self.tail.extend(bytes);
        while self.tail.len() > PART_BYTES {
            let file = match &mut self.file {
                Some(file) => file,
                none => none.insert(spool.create().await.context(NO_FILE)?),
            };
            let rest = self.tail.split_off(PART_BYTES);
            let part = mem::replace(&mut self.tail, rest);
            file.append(part.into()).await.context(NO_FILE)?;
            self.parts += 1;
        }
        Ok(())
    }

    /// Writes the object, and verifies it by reading it back. Returns the tag of what it read.
    pub(super) async fn upload(self, bucket: &Bucket, name: &str) -> anyhow::Result<Tag> {
        let tail = Bytes::from(self.tail);
        match &self.file {
            None => _ = bucket.put(name, vec![tail]).await?,
            Some(file) => {
                let read = |part| file.read((part * PART_BYTES) as u64, PART_BYTES);
                let parts = || {
                    let full = stream::iter(0..self.parts).then(read);
                    full.chain(stream::iter([Ok(tail.clone())])).boxed()
                };
                bucket.put_parts(name, parts).await?;
            }
        }
        let mut read = Sha256::new();
        let (mut object, tag) = bucket.get_with_tag(name).await?;
        while let Some(bytes) = object.try_next().await? {
            read.update(bytes);
        }
        ensure!(
            read.finalize() == self.sum.finalize(),
            "{name} differs from what was written"
        );
        Ok(tag)
    }
}

/// Blocking reader of an object's content, for use on a thread that may block.
struct Download {
    object: ObjectStream,
    rest: Bytes,
    /// The error of a failed request, stored to distinguish it from a damaged object.
    failure: Option<BucketError>,
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.rest.is_empty() {
            match block_on(self.object.next()) {
                Some(Ok(bytes)) => self.rest = bytes,
                Some(Err(error)) => {
                    return Err(io::Error::other(self.failure.insert(error).clone()));
                }
                None => return Ok(0),
            }
        }
        let bytes = self.rest.split_to(buffer.len().min(self.rest.len()));
        buffer[..bytes.len()].copy_from_slice(&bytes);
        Ok(bytes.len())
    }
}
