//! Backups of the cluster's state in the bucket: the format of `weir backup`, compressed with zstd.

mod names;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    io::{self, Read},
    mem,
};

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, executor::block_on, stream};
use sha2::{Digest, Sha256};
use weir_cluster::{raft::Consensus, state::RefKey, task::spawn_blocking};

pub(crate) use self::names::split_url;
use super::bucket::{Bucket, BucketError, ObjectStream};
use crate::{
    admin::row_of_ref,
    backup::{self, Head, Writer},
    spool::{Spool, SpoolFile},
};

/// Refs that are in memory at once.
const PAGE_REFS: usize = 1_000;

/// Most compressed bytes in memory, and the size of the parts of a larger backup.
const PART_BYTES: usize = if cfg!(test) { 64 << 10 } else { 8 << 20 };

/// Writes a backup of this node's applied state, and verifies it by reading it back. The refs of
/// `archived` that still have these revisions are saved as archived. Backups sort by the Unix
/// second `taken_at`, then by `round`.
pub(super) async fn write(
    bucket: &Bucket,
    consensus: &dyn Consensus,
    spool: &Spool,
    archived: &BTreeMap<RefKey, u64>,
    (taken_at, round): (u64, u64),
) -> anyhow::Result<()> {
    let draft = compose(consensus, spool, archived, taken_at).await?;
    let name = names::name(taken_at, round)?;
    let written = draft.upload(bucket, &name).await?;
    let mut read = Sha256::new();
    let mut object = bucket.get(&name, None).await?;
    while let Some(bytes) = object.try_next().await? {
        read.update(bytes);
    }
    ensure!(
        read.finalize() == written.finalize(),
        "{name} differs from what was written"
    );
    Ok(())
}

/// Deletes the backups from before the Unix second `oldest`, and thins out the others. The newest
/// always stays.
pub(super) async fn prune(bucket: &Bucket, oldest: u64) -> anyhow::Result<()> {
    for name in names::surplus(newest_first(bucket).await?, oldest) {
        bucket.delete(&name).await?;
    }
    Ok(())
}

/// Reads the newest backup. Returns the name of the object and the problem, if it is missing or
/// damaged.
pub(super) async fn verify_newest(
    bucket: &Bucket,
    _spool: &Spool,
) -> anyhow::Result<Option<(String, String)>> {
    let Some(name) = newest_first(bucket).await?.into_iter().next() else {
        return Ok(Some((names::DIRECTORY.into(), "there is no backup".into())));
    };
    let mut download = Download {
        object: bucket.get(&name, None).await?.fuse().boxed(),
        rest: Bytes::new(),
        failure: None,
    };
    let verify = move || (backup::verify(&mut download).err(), download.failure);
    match spawn_blocking(verify).await? {
        (_, Some(failure)) => Err(failure.into()),
        (damage, None) => Ok(damage.map(|damage| (name, format!("{damage:#}")))),
    }
}

/// The names of the backups. Other objects in their directory are left alone.
pub(crate) async fn newest_first(bucket: &Bucket) -> Result<Vec<String>, BucketError> {
    let objects = bucket.list(names::DIRECTORY).await?.into_iter().rev();
    let all = objects.map(|object| object.name);
    Ok(all.filter(|name| names::taken_at(name).is_some()).collect())
}

async fn compose(
    consensus: &dyn Consensus,
    spool: &Spool,
    archived: &BTreeMap<RefKey, u64>,
    taken_at: u64,
) -> anyhow::Result<Draft> {
    let state = consensus.state().borrow().clone();
    let cluster = state.cluster.context("this node has no state yet")?;
    let archive = state.archive.as_ref().map(|archive| archive.config.id);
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
    Ok(draft)
}

/// A compressed backup. A small one stays in memory, so that it works on a full volume too.
#[derive(Default)]
struct Draft {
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

    /// Returns the checksum of the object.
    async fn upload(self, bucket: &Bucket, name: &str) -> anyhow::Result<Sha256> {
        let tail = Bytes::from(self.tail);
        match &self.file {
            None => bucket.put(name, vec![tail]).await?,
            Some(file) => {
                let read = |part| file.read((part * PART_BYTES) as u64, PART_BYTES);
                let parts = stream::iter(0..self.parts).then(read);
                let parts = parts.chain(stream::iter([Ok(tail)]));
                bucket.put_parts(name, parts.boxed()).await?;
            }
        }
        Ok(self.sum)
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
