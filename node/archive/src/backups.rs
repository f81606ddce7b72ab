//! Backups of the cluster's state in the bucket: the format of `weir backup`, compressed with zstd.

mod names;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher},
    io::{self, Read},
    mem,
};

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, executor::block_on, stream};
use sha2::{Digest, Sha256};
use weir_core::task::spawn_blocking;
use weir_proto::cluster::RefRow;
use weir_server::spool::{Spool, SpoolFile};
use weir_state::{
    Ref, RefKey,
    consensus::Consensus,
    refs::rows::{ref_of_row, row as row_of_ref},
};

pub(super) use self::names::last_of_refs;
pub use self::names::{Backup, split_url};
use super::bucket::{Bucket, BucketError, ObjectStream, Tag};
use crate::backup_format::{self, Head, Writer};

/// Refs that are in memory at once.
const PAGE_REFS: usize = 1_000;

/// Most compressed bytes in memory, and the size of the parts of a larger backup.
const PART_BYTES: usize = if cfg!(test) { 64 << 10 } else { 8 << 20 };

/// What a backup says of the archive: a hash of each archived ref, and of each pin of one.
#[derive(Default, PartialEq, Eq)]
pub(super) struct Contents {
    /// Ascending.
    hashes: Vec<u64>,
    /// Number of the latest purge.
    purge: u64,
}

impl Contents {
    fn add(&mut self, key: &RefKey, found: &Ref) {
        let pins = found
            .pins()
            .map(|(id, pin)| Some((&id.name, &id.owner, pin.until)));
        for pin in pins.chain([None]) {
            let mut hasher = DefaultHasher::new();
            (key, found.value.digest, pin).hash(&mut hasher);
            self.hashes.push(hasher.finish());
        }
    }

    /// `true` if an earlier backup has something that this one lacks.
    pub(super) fn drops(&self, earlier: &Self) -> bool {
        let is_gone = |hash| self.hashes.binary_search(hash).is_err();
        earlier.hashes.iter().any(is_gone)
    }
}

/// Deletes the backups from before the Unix second `oldest` that no ref needs, and thins out the
/// others. Returns the first rejection.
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

/// Reads the newest backup. Returns the name of the object and the problem, if it is missing or
/// damaged.
pub(super) async fn verify_newest(bucket: &Bucket) -> anyhow::Result<Option<(String, String)>> {
    let Some(name) = newest_first(bucket).await?.into_iter().next() else {
        return Ok(Some((names::DIRECTORY.into(), "there is no backup".into())));
    };
    let read = archived_refs(bucket, &name, |_, _| false).await?;
    Ok(read.err().map(|damage| (name, format!("{damage:#}"))))
}

/// Reads a backup, and returns its head and those of its archived refs that `select` wants. The
/// inner error says that the backup is damaged, the outer one that it cannot be read now.
pub(super) async fn archived_refs(
    bucket: &Bucket,
    name: &str,
    mut select: impl FnMut(&RefKey, &Ref) -> bool + Send + 'static,
) -> anyhow::Result<anyhow::Result<(Head, Vec<(RefKey, Ref)>)>> {
    let mut download = Download {
        object: bucket.get(name, None).await?.fuse().boxed(),
        rest: Bytes::new(),
        failure: None,
    };
    let read = move || {
        let mut refs = Vec::new();
        let visit = |row: RefRow| {
            if row.archive != 0 {
                let (key, found) = ref_of_row(row, 0).map_err(anyhow::Error::msg)?;
                refs.extend(select(&key, &found).then_some((key, found)));
            }
            Ok(())
        };
        let head = backup_format::scan(&mut download, visit);
        (head.map(|(head, _)| (head, refs)), download.failure)
    };
    match spawn_blocking(read).await? {
        (_, Some(failure)) => Err(failure.into()),
        (read, None) => Ok(read),
    }
}

/// The backups, newest first. Other objects in their directory are left alone.
pub async fn list(bucket: &Bucket) -> Result<Vec<Backup>, BucketError> {
    let objects = bucket.list(names::DIRECTORY).await?;
    let mut backups: Vec<_> = objects
        .iter()
        .filter_map(|it| Backup::parse(&it.name))
        .collect();
    backups.sort_unstable_by(|one, other| other.cmp(one));
    Ok(backups)
}

/// The current version of each backup, by name.
pub(super) async fn tags(bucket: &Bucket) -> Result<BTreeMap<String, Tag>, BucketError> {
    let objects = bucket.list(names::DIRECTORY).await?;
    Ok(objects.into_iter().map(|it| (it.name, it.tag)).collect())
}

/// The names of [`list`].
pub async fn newest_first(bucket: &Bucket) -> Result<Vec<String>, BucketError> {
    Ok(list(bucket).await?.into_iter().map(|it| it.name).collect())
}

/// Makes a backup of this node's applied state, at the Unix second `taken_at`. The refs of
/// `archived` that still have these revisions are saved as archived.
pub(super) async fn compose(
    consensus: &dyn Consensus,
    spool: &Spool,
    archived: &BTreeMap<RefKey, u64>,
    taken_at: u64,
) -> anyhow::Result<(Draft, Contents)> {
    let state = consensus.state().borrow().clone();
    let cluster = state.cluster.context("this node has no state yet")?;
    let archive = state.archive.as_ref().map(|archive| archive.config.id);
    let mut contents = Contents {
        hashes: Vec::new(),
        purge: state.blob_purges.latest(),
    };
    let begin = move || {
        let encoder = zstd::Encoder::new(Vec::new(), zstd::DEFAULT_COMPRESSION_LEVEL)?;
        Writer::begin(encoder, &Head::of(cluster, &state, taken_at))
    };
    let mut writer = spawn_blocking(begin).await??;
    let (mut draft, mut after) = (Draft::default(), None);
    loop {
        let mut page = consensus.applied_refs(after.as_ref(), PAGE_REFS).await?;
        let Some((last, _)) = page.last() else { break };
        after = Some(last.clone());
        for (key, found) in &mut page {
            if archived.get(key) == Some(&found.revision) {
                found.archive = archive;
            }
            if found.archive == archive {
                contents.add(key, found);
            }
        }
        let add = move || {
            let mut rows = page.into_iter().map(|(key, found)| row_of_ref(key, found));
            rows.try_for_each(|row| writer.add(row)).map(|()| writer)
        };
        writer = spawn_blocking(add).await??;
        draft
            .append(mem::take(writer.out().get_mut()), spool)
            .await?;
    }
    let end = spawn_blocking(move || anyhow::Ok(writer.finish()?.finish()?)).await??;
    draft.append(end, spool).await?;
    contents.hashes.sort_unstable();
    Ok((draft, contents))
}

/// A compressed backup. A small one stays in memory, so that it works on a full volume too.
#[derive(Default)]
pub(super) struct Draft {
    file: Option<SpoolFile>,
    /// Number of parts in `file`, each of [`PART_BYTES`].
    parts: usize,
    /// The bytes after them.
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

    /// Writes the object, and verifies it by reading it back.
    pub(super) async fn upload(self, bucket: &Bucket, name: &str) -> anyhow::Result<()> {
        let tail = Bytes::from(self.tail);
        match &self.file {
            None => _ = bucket.put(name, vec![tail]).await?,
            Some(file) => {
                let read = |part| file.read((part * PART_BYTES) as u64, PART_BYTES);
                let parts = stream::iter(0..self.parts).then(read);
                let parts = parts.chain(stream::iter([Ok(tail)]));
                bucket.put_parts(name, parts.boxed()).await?;
            }
        }
        let (mut read, mut object) = (Sha256::new(), bucket.get(name, None).await?);
        while let Some(bytes) = object.try_next().await? {
            read.update(bytes);
        }
        ensure!(
            read.finalize() == self.sum.finalize(),
            "{name} differs from what was written"
        );
        Ok(())
    }
}

/// An object for a thread that may block.
struct Download {
    object: ObjectStream,
    rest: Bytes,
    /// Distinguishes a failed request from a damaged object.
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
