//! Generates artifacts whose closure has the same shape as BuildStream's, and reads such closures.
//!
//! ```text
//!  artifact   a header, then the digests of root and log as text
//!    ├── log
//!    └── root   Directory ──► Directories ──► files
//! ```
//!
//! An artifact contains its own identity and the digests of its dependencies, so a reader needs no
//! other information to walk the whole closure.

use std::collections::HashSet;

use bytes::Bytes;
use prost::Message;
use rand::{RngExt, rngs::SmallRng};
use tonic::Status;
use weir_proto::reapi::Directory;

use super::{
    call_error::CallError,
    connection::{BATCH_BYTES, CallResult, Connection},
    content::{Content, Digest, HEADER_BYTES},
    verify::{self, SMALL_BYTES},
};
use crate::workloads::artifact_builder::{ArtifactBuilder, Entry};

const MARK: &str = "artifact\n";

/// Maximum size of a file that is not one of the large files.
const MAX_FILE_BYTES: usize = 40_000;

/// Of the files that are not shared, one in this many is large enough to need ByteStream.
const LARGE_ONE_IN: usize = 8;

/// Number of files in each leaf directory.
const FILES: u32 = 4;

/// Value of the files that all artifacts of a seed share.
const SHARED: u64 = 1;

/// An artifact with all of its blobs.
pub struct Artifact {
    pub artifact: (Digest, Bytes),
    pub root: Digest,
    pub log: Digest,
    /// All blobs except the artifact itself: the log, the directories and the files.
    pub blobs: Vec<(Digest, Bytes)>,
}

impl Artifact {
    /// Builds the artifact of this key and value.
    #[must_use]
    pub fn build(seed: u64, key: u32, value: u64, rng: &mut SmallRng) -> Artifact {
        let mut builder = ArtifactBuilder::default();
        let mut directories = Vec::new();
        for (place, directory) in ["bin", "lib", "share"].into_iter().enumerate() {
            let files = (0..FILES).map(|index| {
                // Most files are the same in all artifacts.
                let value = if index == 0 { value } else { SHARED };
                let length = match rng.random_range(0..LARGE_ONE_IN) {
                    0 if value != SHARED => SMALL_BYTES + rng.random_range(0..1 << 20),
                    _ if value == SHARED => 100 + u64::from(index) * 1_000,
                    _ => rng.random_range(0..MAX_FILE_BYTES) as u64,
                };
                let content = Content {
                    seed: !seed,
                    key: index,
                    value: value ^ (place as u64) << 60,
                    length,
                };
                let file = builder.blob(content.bytes());
                let entry = if directory == "bin" {
                    Entry::Executable(file)
                } else {
                    Entry::File(file)
                };
                (format!("file{index}"), entry)
            });
            let files = Vec::from_iter(files);
            directories.push((directory, Entry::Directory(builder.directory(&files))));
        }
        let usr = builder.directory(&directories);
        let root = builder.directory(&[("usr", Entry::Directory(usr))]);
        let log = builder.blob(format!("built {key} as {value:#x} of seed {seed:#x}\n"));
        let tail = format!("{MARK}root {root}\nlog {log}\n");
        let content = Content {
            seed,
            key,
            value,
            length: (HEADER_BYTES + tail.len()) as u64,
        };
        let mut bytes = content.header().to_vec();
        bytes.extend_from_slice(tail.as_bytes());
        Artifact {
            artifact: (Digest::of(&bytes), bytes.into()),
            root,
            log,
            blobs: builder.blobs,
        }
    }
}

/// Reads a ref's whole closure through one node, and returns the header of the ref's own blob.
/// Fails at the first blob that cannot be read, with its digest in the error.
pub(crate) async fn walk(node: &Connection, blob: Digest) -> CallResult<Content> {
    let bytes = read(node, blob).await?;
    let content = Content::read_header(&bytes)
        .ok_or_else(|| CallError::from(&Status::data_loss(format!("{blob} has no header"))))?;

    let Some((root, log)) = dependencies(&bytes) else {
        return Ok(content);
    };
    let mut level = vec![root];
    let mut files = vec![log];
    let mut seen = HashSet::from([root, log]);
    while !level.is_empty() {
        let mut next = Vec::new();
        for (name, bytes) in read_all(node, &level).await? {
            let directory = Directory::decode(bytes).map_err(|error| {
                CallError::from(&Status::data_loss(format!(
                    "{name} is not a Directory: {error}"
                )))
            })?;
            let below = directory.directories.iter().map(|node| &node.digest);
            next.extend(unseen_digests(below, &mut seen));
            let here = directory.files.iter().map(|node| &node.digest);
            files.extend(unseen_digests(here, &mut seen));
        }

        level = next;
    }
    read_all(node, &files).await?;

    Ok(content)
}

fn unseen_digests<'a>(
    digests: impl Iterator<Item = &'a Option<weir_proto::reapi::Digest>>,
    seen: &mut HashSet<Digest>,
) -> Vec<Digest> {
    digests
        .filter_map(|digest| Digest::from_wire(digest.as_ref()?))
        .filter(|name| seen.insert(*name))
        .collect()
}

/// Returns the root and the log of an artifact, or `None` for a blob without dependencies.
fn dependencies(bytes: &[u8]) -> Option<(Digest, Digest)> {
    let tail = std::str::from_utf8(bytes.get(HEADER_BYTES..)?).ok()?;
    let mut lines = tail.strip_prefix(MARK)?.lines();
    let mut name = |word: &str| {
        let (hex, size) = lines.next()?.strip_prefix(word)?.split_once('/')?;
        Digest::parse(hex, size.parse().ok()?)
    };
    Some((name("root ")?, name("log ")?))
}

/// Reads blobs, combining the small ones into as few batches as possible.
async fn read_all(node: &Connection, wanted: &[Digest]) -> CallResult<Vec<(Digest, Bytes)>> {
    let mut all = Vec::with_capacity(wanted.len());
    let mut batch: Vec<Digest> = Vec::new();
    let mut bytes = 0;
    for name in wanted {
        if name.size > SMALL_BYTES {
            all.push((*name, read(node, *name).await?));
            continue;
        }
        if bytes + name.size > BATCH_BYTES {
            all.extend(read_batch(node, &std::mem::take(&mut batch)).await?);
            bytes = 0;
        }
        batch.push(*name);
        bytes += name.size;
    }
    all.extend(read_batch(node, &batch).await?);
    Ok(all)
}

async fn read_batch(node: &Connection, batch: &[Digest]) -> CallResult<Vec<(Digest, Bytes)>> {
    if batch.is_empty() {
        return Ok(Vec::new());
    }
    let responses = node.batch_read(batch).await?;
    let mut all = Vec::with_capacity(batch.len());
    for (name, response) in batch.iter().zip(responses) {
        let bytes = response.map_err(|rejection| with_digest(rejection, *name))?;
        verify::check(node, *name, &bytes)?;
        all.push((*name, bytes));
    }
    Ok(all)
}

async fn read(node: &Connection, name: Digest) -> CallResult<Bytes> {
    let read = verify::whole(node, name).await;
    read.map_err(|rejection| with_digest(rejection, name))
}

fn with_digest(rejection: CallError, name: Digest) -> CallError {
    let message = format!("{name}: {}", rejection.message);
    CallError {
        message,
        ..rejection
    }
}
