//! Computes the total sizes of trees. Each distinct directory is read only once, because a few
//! kilobytes of repeated directories can describe a tree too large to walk.

use std::collections::HashMap;

use weir_core::Digest;

use super::{BATCH_BLOBS, BATCH_BYTES, Error, Node, Source, check_size, directory};
use crate::tree::{BatchLimits, Frontier, MAX_DECODED_BYTES, MAX_DIRECTORIES};

const BATCH: BatchLimits = BatchLimits {
    bytes: BATCH_BYTES,
    blobs: BATCH_BLOBS,
};

/// Totals for a directory and everything below it.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Totals {
    pub files: u64,
    pub bytes: u64,
    /// Number of files, directories and symlinks.
    pub(crate) entries: u64,
    /// Maximum total size of the directories that a [`Walk`](super::Walk) holds in memory at any
    /// time.
    pub(crate) walk_bytes: u64,
}

/// Returns the totals of each root and of every directory below it.
pub async fn count(
    source: &dyn Source,
    roots: &[Digest],
) -> Result<HashMap<Digest, Totals>, Error> {
    let mut frontier = Frontier::new(roots.iter().copied());
    let mut listed = 0;
    let mut read = HashMap::new();
    while let Some(batch) = frontier.next_batch(BATCH) {
        check_size(batch[0], "directory", MAX_DECODED_BYTES)?;
        let contents = source.read(&batch).await?;
        let size = batch.iter().map(|digest| digest.size).sum();
        let summaries = batch
            .into_iter()
            .zip(contents)
            .map(|(blob, bytes)| Ok((blob, summarize(blob, directory::decode(blob, bytes)?))));
        let summaries: Vec<_> = directory::compute(size, || summaries.collect()).await?;
        for (blob, (own, children)) in summaries {
            listed += children.len();
            if listed > MAX_DIRECTORIES {
                return Err(Error::Unreadable(format!(
                    "the tree has more than {MAX_DIRECTORIES} directories"
                )));
            }
            frontier.add(children.iter().copied());
            read.insert(blob, (own, children));
        }
    }
    Ok(add_up(roots.to_vec(), &read))
}

/// Returns the totals of a directory's own entries, and the digests of its subdirectories.
fn summarize(blob: Digest, entries: Vec<directory::Entry>) -> (Totals, Vec<Digest>) {
    let mut own = Totals {
        entries: entries.len() as u64,
        walk_bytes: blob.size,
        ..Totals::default()
    };
    let mut children = Vec::new();
    for entry in entries {
        match entry.node {
            Node::File { digest, .. } => {
                own.files += 1;
                own.bytes = own.bytes.saturating_add(digest.size);
            }
            Node::Directory(child) => children.push(child),
            Node::Symlink(_) => {}
        }
    }
    (own, children)
}

/// Adds the totals of subdirectories to their parents. This avoids recursion, since a tree may be
/// as deep as it has directories.
fn add_up(
    mut stack: Vec<Digest>,
    read: &HashMap<Digest, (Totals, Vec<Digest>)>,
) -> HashMap<Digest, Totals> {
    let mut totals = HashMap::<Digest, Totals>::with_capacity(read.len());
    while let Some(&directory) = stack.last() {
        if totals.contains_key(&directory) {
            stack.pop();
            continue;
        }
        let mut sum = read[&directory].0;
        let children = &read[&directory].1;
        let waiting = stack.len();
        stack.extend(
            children
                .iter()
                .filter(|digest| !totals.contains_key(digest)),
        );
        if stack.len() > waiting {
            continue;
        }
        for child in children.iter().map(|child| totals[child]) {
            sum.files = sum.files.saturating_add(child.files);
            sum.bytes = sum.bytes.saturating_add(child.bytes);
            sum.entries = sum.entries.saturating_add(child.entries);
            sum.walk_bytes = sum.walk_bytes.max(directory.size + child.walk_bytes);
        }
        totals.insert(directory, sum);
    }
    totals
}
