//! Decoding and validation of directories. Every entry name must be a single safe path segment, and
//! unique in its directory.

use bytes::Bytes;
use prost::Message;
use weir_core::{Digest, task::spawn_blocking};
use weir_proto::reapi::{DirectoryNode, FileNode, SymlinkNode};

use super::{Error, Source, read_one};
use crate::{
    digest,
    tree::{self, EntryKind, MAX_DECODED_BYTES},
};

/// Limits on the number and size of a directory's entries, in addition to [`MAX_DECODED_BYTES`].
const MAX_ENTRIES: usize = 500_000;
const MAX_ENTRY_BYTES: usize = 16 << 10;

/// Maximum number of bytes that are decoded on the calling thread. Larger inputs use a blocking
/// thread, so that they do not delay requests or Raft.
const MAX_INLINE_BYTES: u64 = 128 << 10;

/// Maximum length of a path, as on Linux. This also limits the depth of a tree.
pub(super) const MAX_PATH_BYTES: usize = 4_096;

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Node {
    File { digest: Digest, executable: bool },
    Directory(Digest),
    Symlink(String),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    /// The entry's name, or its whole path if the entry comes from a walk.
    pub name: String,
    pub node: Node,
}

/// Reads a directory, and returns its entries sorted by name.
pub async fn read_directory(source: &dyn Source, blob: Digest) -> Result<Vec<Entry>, Error> {
    let bytes = read_one(source, blob, "directory", MAX_DECODED_BYTES).await?;
    compute(blob.size, move || decode(blob, bytes)).await
}

/// Runs `work`, which decodes `bytes` bytes of directories, on a blocking thread if the input is
/// large.
pub(super) async fn compute<T: Send + 'static>(
    bytes: u64,
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    if bytes <= MAX_INLINE_BYTES {
        work()
    } else {
        (spawn_blocking(work).await).map_err(|error| Error::Unavailable(error.to_string()))?
    }
}

/// Returns the node at `path` below the directory `root`. Symlinks are not followed.
pub async fn resolve(source: &dyn Source, root: Digest, path: &str) -> Result<Node, Error> {
    check_path(path)?;
    let missing = || Error::NotFound(format!("there is no file or directory {path:?}"));
    let mut node = Node::Directory(root);
    for name in path.split('/').filter(|name| !matches!(*name, "" | ".")) {
        let Node::Directory(directory) = node else {
            return Err(missing());
        };
        let mut entries = read_directory(source, directory).await?.into_iter();
        node = entries
            .find(|entry| entry.name == name)
            .ok_or_else(missing)?
            .node;
    }
    Ok(node)
}

pub(super) fn check_path(path: &str) -> Result<(), Error> {
    if path.len() <= MAX_PATH_BYTES {
        Ok(())
    } else {
        Err(Error::Unreadable(format!(
            "a path is over the limit of {MAX_PATH_BYTES} bytes"
        )))
    }
}

pub(super) fn join(directory: &str, name: &str) -> String {
    match directory {
        "" => name.to_owned(),
        _ => [directory, "/", name].concat(),
    }
}

pub fn decode(blob: Digest, bytes: Bytes) -> Result<Vec<Entry>, Error> {
    let invalid = |reason: &str| Error::Unreadable(format!("directory {blob} {reason}"));
    let mut entries = Vec::new();
    for encoded in tree::entries(&bytes) {
        let (kind, content) = encoded.ok_or_else(|| invalid("is malformed"))?;
        let entry = entry(blob, kind, content).ok_or_else(|| invalid("has a malformed entry"))?;
        if matches!(&*entry.name, "" | "." | "..") || entry.name.contains(['/', '\0']) {
            return Err(invalid(&format!("has the invalid name {:?}", entry.name)));
        }
        if entries.len() == MAX_ENTRIES {
            return Err(invalid(&format!("has more than {MAX_ENTRIES} entries")));
        }
        entries.push(entry);
    }
    // The stable sort is fast on the three sorted lists that clients write.
    entries.sort_by(|one, other| one.name.cmp(&other.name));
    // A symlink and a directory with one name would let a tar write through the link.
    match entries.windows(2).find(|pair| pair[0].name == pair[1].name) {
        Some(pair) => Err(invalid(&format!("has the name {:?} twice", pair[0].name))),
        None => Ok(entries),
    }
}

fn entry(directory: Digest, kind: EntryKind, content: &[u8]) -> Option<Entry> {
    let content = Some(content).filter(|bytes| bytes.len() <= MAX_ENTRY_BYTES)?;
    let (name, node) = match kind {
        EntryKind::File => {
            let file = FileNode::decode(content).ok()?;
            let node = Node::File {
                digest: digest::within(file.digest.as_ref(), directory.space)?,
                executable: file.is_executable,
            };
            (file.name, node)
        }
        EntryKind::Directory => {
            let child = DirectoryNode::decode(content).ok()?;
            let digest = digest::within(child.digest.as_ref(), directory.space)?;
            (child.name, Node::Directory(digest))
        }
        EntryKind::Symlink => {
            let link = SymlinkNode::decode(content).ok();
            let link =
                link.filter(|node| !node.target.is_empty() && !node.target.contains('\0'))?;
            (link.name, Node::Symlink(link.target))
        }
    };
    Some(Entry { name, node })
}
