//! Directory trees: the one decoder of their messages ([`entries`]), their limits, and the order in
//! which they are read ([`Frontier`]). No I/O: each caller reads from its own source.
//!
//! The limits differ because each operation holds something else in memory:
//!
//! | Operation | Holds | Limit |
//! |---|---|---|
//! | Push | One directory at a time, and all digests | `api.closure_*`, see [`closure`] |
//! | GetTree | One directory in a gRPC message | `api.max_result_bytes`, [`MAX_DIRECTORIES`] |
//! | Browsing, `weir ref` | Decoded names | `MAX_DECODED_BYTES`, [`MAX_DIRECTORIES`] |

pub mod closure;

use std::collections::{HashSet, VecDeque};

use prost::Message;
use weir_core::{Digest, blob::batch_len};
use weir_proto::{fields::fields, reapi::DirectoryNode};

use crate::digest;

/// Maximum number of directories in a walk that holds all of them in memory.
pub const MAX_DIRECTORIES: usize = 200_000;

/// Maximum size of a directory whose entry names are decoded. It fits about 300,000 files.
pub(crate) const MAX_DECODED_BYTES: u64 = 32 << 20;

/// The list that an entry of a Directory message belongs to. In a Tree message, `File` denotes the
/// root and `Directory` the other directories.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EntryKind {
    File,
    Directory,
    Symlink,
}

/// Iterates over the encoded entries of a Directory or Tree. An item of `None` means that the
/// message is malformed.
pub fn entries(message: &[u8]) -> impl Iterator<Item = Option<(EntryKind, &[u8])>> {
    fields(message).filter_map(|field| {
        let Ok(field) = field else { return Some(None) };
        let kind = match field.number {
            1 => EntryKind::File,
            2 => EntryKind::Directory,
            3 => EntryKind::Symlink,
            _ => return None,
        };
        Some(field.content.map(|content| (kind, content)))
    })
}

/// The file and directory digests that a Directory or Tree message refers to.
#[derive(Default, PartialEq, Eq, Debug)]
pub struct Named {
    pub blobs: Vec<Digest>,
    pub directories: Vec<Digest>,
}

/// Parses the digests in a Directory or Tree; `None` if the message is neither.
///
/// A Tree may happen to decode as a Directory, since field 1 is a message in both. It then appears
/// to contain a file without a digest, which a valid Directory never does. The bytes are therefore
/// parsed strictly as a Directory first, and as a Tree if that fails.
pub fn parse(bytes: &[u8]) -> Option<Named> {
    parse_directory(bytes).or_else(|| parse_tree(bytes))
}

/// Returns the digests in a Directory message, or `None` if it is malformed.
pub fn parse_directory(directory: &[u8]) -> Option<Named> {
    let mut named = Named::default();
    for entry in entries(directory) {
        let (list, node) = match entry? {
            (EntryKind::File, node) => (&mut named.blobs, node),
            (EntryKind::Directory, node) => (&mut named.directories, node),
            (EntryKind::Symlink, _) => continue,
        };
        list.push(digest_of(node)?);
    }
    Some(named)
}

/// Returns the subdirectories of a Directory message without validating its file digests, or `None`
/// if it is malformed.
pub fn subdirectories(directory: &[u8]) -> Option<Vec<Digest>> {
    let child = |entry| match entry {
        Some((EntryKind::Directory, node)) => Some(digest_of(node)),
        Some((EntryKind::File, node)) => DirectoryNode::decode(node).is_err().then_some(None),
        Some((EntryKind::Symlink, _)) => None,
        None => Some(None),
    };
    entries(directory).filter_map(child).collect()
}

/// Returns the file digests in a Tree message. Its directories are inlined, so they need not exist
/// as blobs.
fn parse_tree(tree: &[u8]) -> Option<Named> {
    let mut named = Named::default();
    let mut has_root = false;
    for entry in entries(tree) {
        let (kind, directory) = entry?;
        if kind != EntryKind::Symlink {
            has_root |= kind == EntryKind::File;
            named.blobs.append(&mut parse_directory(directory)?.blobs);
        }
    }
    has_root.then_some(named)
}

/// Returns the digest of a FileNode or DirectoryNode. Both have the name and digest in the same
/// fields.
fn digest_of(node: &[u8]) -> Option<Digest> {
    digest::parse(DirectoryNode::decode(node).ok()?.digest.as_ref()?).ok()
}

/// Limits on the total size and number of blobs in one batch read. A larger blob is read alone.
#[derive(Clone, Copy, Debug)]
pub struct BatchLimits {
    pub bytes: u64,
    pub blobs: usize,
}

impl BatchLimits {
    /// The limits for reads from the cluster's own store.
    pub const STORE: Self = Self {
        bytes: 4 << 20,
        blobs: 2_000,
    };

    /// Returns the leading blobs that fit into one read. That is at least one unless `blobs` is
    /// empty.
    #[must_use]
    pub fn first(self, blobs: &[Digest]) -> &[Digest] {
        &blobs[..self.len(blobs)]
    }

    fn len<'a>(self, blobs: impl IntoIterator<Item = &'a Digest>) -> usize {
        let sizes = blobs.into_iter().take(self.blobs).map(|blob| blob.size);
        batch_len(sizes, self.bytes)
    }
}

/// The unread directories of a breadth-first walk. Each is visited once, so the walk ends even if
/// directories repeat, or if forged bytes form a cycle.
#[derive(Default)]
pub struct Frontier {
    seen: HashSet<Digest>,
    unread: VecDeque<Digest>,
}

impl Frontier {
    pub fn new(roots: impl IntoIterator<Item = Digest>) -> Self {
        let mut frontier = Self::default();
        frontier.add(roots);
        frontier
    }

    pub fn add(&mut self, directories: impl IntoIterator<Item = Digest>) {
        let new = directories
            .into_iter()
            .filter(|digest| self.seen.insert(*digest));
        self.unread.extend(new);
    }

    /// Returns the directories to read next, or `None` when the walk is complete.
    pub fn next_batch(&mut self, limits: BatchLimits) -> Option<Vec<Digest>> {
        let len = limits.len(&self.unread);
        (len > 0).then(|| self.unread.drain(..len).collect())
    }

    /// Returns the number of distinct directories found so far, whether or not they have been read.
    #[must_use]
    pub fn seen(&self) -> usize {
        self.seen.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_walk_reads_each_directory_once_in_bounded_batches() {
        let sized = |size| Digest {
            size,
            ..Digest::EMPTY
        };
        let mut frontier = Frontier::new([4, 5, 4, 2, u64::MAX, 1].map(sized));
        frontier.add([5, 3, 0].map(sized));
        let batches = std::iter::from_fn(|| {
            frontier.next_batch(BatchLimits {
                bytes: 10,
                blobs: 2,
            })
        });
        let sizes: Vec<Vec<_>> = batches
            .map(|digests| digests.iter().map(|digest| digest.size).collect())
            .collect();
        assert_eq!(sizes, [&[4, 5][..], &[2], &[u64::MAX], &[1, 3], &[0]]);
    }
}
