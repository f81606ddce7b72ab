//! Directory trees that are pushed and pulled with the calls that BuildStream makes, but with far
//! less CPU time.

use std::{collections::HashSet, fs, path::Path, thread};

use anyhow::Result;
use parking_lot::Mutex;
use prost::Message;
use weir_chaos_tests::workloads::{client::BlockingClient, load::content::Digest};
use weir_proto::reapi::{Directory, DirectoryNode, FileNode};

use crate::common::{
    MIB,
    blob::{Blob, digests},
};

/// Maximum size of a batch. Larger blobs are streamed.
const BATCH_BYTES: usize = 3 * MIB - (64 << 10);

/// Allowance for the digest and status of each blob in a batch.
const ENTRY_BYTES: usize = 256;

#[derive(Default)]
pub(super) struct Artifact {
    /// All directories and files, each directory before its contents.
    pub(super) blobs: Vec<Blob>,
    /// The directories at each depth.
    levels: Vec<Vec<Blob>>,
    files: Vec<Blob>,
}

impl Artifact {
    pub(super) fn read(path: &Path) -> Result<Self> {
        let mut artifact = Self::default();
        artifact.add_directory(path, 0)?;
        Ok(artifact)
    }

    fn add_directory(&mut self, path: &Path, depth: usize) -> Result<Digest> {
        let position = self.blobs.len();
        let mut directory = Directory::default();
        self.levels
            .resize(self.levels.len().max(depth + 1), Vec::new());
        let mut entries = fs::read_dir(path)?.collect::<Result<Vec<_>, _>>()?;
        entries.sort_by_key(fs::DirEntry::file_name);
        for entry in entries {
            let name = entry.file_name().to_string_lossy().into_owned();
            if entry.file_type()?.is_dir() {
                let digest = Some(self.add_directory(&entry.path(), depth + 1)?.to_wire());
                directory.directories.push(DirectoryNode { name, digest });
            } else if entry.file_type()?.is_file() {
                let file = Blob::read(&entry.path())?;
                let digest = Some(file.digest.to_wire());
                directory.files.push(FileNode {
                    name,
                    digest,
                    ..FileNode::default()
                });
                self.files.push(file.clone());
                self.blobs.push(file);
            }
        }
        let blob = Blob::new(directory.encode_to_vec().into());
        self.levels[depth].push(blob.clone());
        self.blobs.insert(position, blob);
        Ok(self.blobs[position].digest)
    }

    fn uri(&self) -> String {
        format!("urn:bench:{}", self.blobs[0].digest.hex())
    }

    pub(super) fn push(&self, client: &BlockingClient) -> Result<()> {
        for blobs in self.blobs.chunks(10_000) {
            let mut missing: HashSet<_> =
                client.find_missing(&digests(blobs))?.into_iter().collect();
            upload(
                client,
                blobs.iter().filter(|blob| missing.remove(&blob.digest)),
            )?;
        }
        let root = self.blobs[0].digest;
        Ok(client.push_with_trees(&self.uri(), root, &[root])?)
    }

    /// Pulls the directories level by level, and then about one in `step` of the files.
    pub(super) fn pull(&self, client: &BlockingClient, step: usize) -> Result<()> {
        client.fetch(&self.uri())?;
        for level in &self.levels {
            download(client, level.iter())?;
        }
        download(
            client,
            self.files
                .iter()
                .skip(self.files.len() % step)
                .step_by(step),
        )
    }
}

pub(super) fn upload<'a>(
    client: &BlockingClient,
    blobs: impl Iterator<Item = &'a Blob>,
) -> Result<()> {
    let (batches, streams) = split(blobs);
    for batch in batches {
        let batch = Vec::from_iter(batch.into_iter().map(|blob| (blob.digest, blob.data)));
        let statuses = client.call(async |connection| connection.batch_update(&batch).await)?;
        statuses.into_iter().collect::<Result<(), _>>()?;
    }
    for blob in streams {
        client.write(blob.data)?;
    }
    Ok(())
}

fn download<'a>(client: &BlockingClient, blobs: impl Iterator<Item = &'a Blob>) -> Result<()> {
    let (batches, streams) = split(blobs);
    for batch in batches {
        let read = client.call(async |connection| connection.batch_read(&digests(&batch)).await)?;
        read.into_iter().try_for_each(|blob| blob.map(drop))?;
    }
    for blob in streams {
        client.call(async |connection| connection.read(blob.digest, 0, 0).await)?;
    }
    Ok(())
}

/// Divides the distinct blobs into batches, and those that are too large for one.
fn split<'a>(blobs: impl Iterator<Item = &'a Blob>) -> (Vec<Vec<Blob>>, Vec<Blob>) {
    let mut batches = Vec::<Vec<Blob>>::new();
    let mut streams = Vec::new();
    let mut seen = HashSet::new();
    let mut free = 0;
    for blob in blobs.filter(|blob| seen.insert(blob.digest)).cloned() {
        let bytes = blob.data.len() + ENTRY_BYTES;
        if bytes > BATCH_BYTES {
            streams.push(blob);
        } else if let Some(batch) = batches.last_mut().filter(|_| bytes <= free) {
            batch.push(blob);
            free -= bytes;
        } else {
            batches.push(vec![blob]);
            free = BATCH_BYTES - bytes;
        }
    }
    (batches, streams)
}

/// Calls `work` for each item, on `jobs` threads that each have their own client.
pub(super) fn in_parallel<T>(
    url: &str,
    jobs: usize,
    items: impl Iterator<Item = T> + Send,
    work: impl Fn(T, &BlockingClient) -> Result<()> + Sync,
) -> Result<()> {
    let items = Mutex::new(items);
    let job = || {
        let client = BlockingClient::with_timeout(url, crate::TIMEOUT)?;
        std::iter::from_fn(|| items.lock().next()).try_for_each(|item| work(item, &client))
    };
    thread::scope(|scope| {
        let jobs = Vec::from_iter((0..jobs).map(|_| scope.spawn(job)));
        jobs.into_iter()
            .try_for_each(|job| job.join().expect("a job panicked"))
    })
}
