//! The outputs of an action as one tree, so that they are listed and archived like an artifact's.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt, stream};
use prost::Message;
use weir_core::{Digest, Keyspace};
use weir_proto::reapi::{
    ActionResult, Directory, DirectoryNode, FileNode, OutputDirectory, SymlinkNode,
};

use super::{Content, Entry, Error, Node, Source, Target, directory::check_path, read_one};
use crate::{
    digest::{self, to_wire},
    tree::{EntryKind, entries},
};

/// Limits on the total size of one result's `Tree` messages, and on the number of its directories
/// held in memory.
const MAX_TREE_BYTES: u64 = 64 << 20;
const MAX_DIRECTORIES: usize = 200_000;

/// The outputs of an action result, as a [`Source`] that also serves the blobs inlined in the
/// result or its `Tree` messages.
pub struct Outputs {
    inner: Arc<dyn Source>,
    space: Keyspace,
    inline: HashMap<Digest, Bytes>,
    /// The output files, directories and symlinks, sorted by path.
    pub entries: Vec<Entry>,
    /// Digests of standard output and standard error, or `None` if empty.
    pub streams: [Option<Digest>; 2],
}

impl Outputs {
    pub async fn read(
        inner: Arc<dyn Source>,
        space: Keyspace,
        result: ActionResult,
    ) -> Result<Self, Error> {
        let mut this = Self {
            inner,
            space,
            inline: HashMap::new(),
            entries: Vec::new(),
            streams: [None; 2],
        };
        let streams = [
            (result.stdout_raw, result.stdout_digest),
            (result.stderr_raw, result.stderr_digest),
        ];
        this.streams = streams.map(|(raw, named)| {
            if raw.is_empty() {
                digest::within(named.as_ref(), space).filter(|blob| blob.size > 0)
            } else {
                Some(this.store_inline(raw))
            }
        });
        for file in result.output_files {
            let node = Node::File {
                digest: digest::within(file.digest.as_ref(), space)
                    .ok_or_else(|| malformed(&file.path))?,
                executable: file.is_executable,
            };
            this.add(file.path, node);
        }
        let mut remaining_bytes = MAX_TREE_BYTES;
        for directory in result.output_directories {
            let root = this.read_tree(&directory, &mut remaining_bytes).await?;
            this.add(directory.path, Node::Directory(root));
        }
        #[allow(deprecated, reason = "older clients send only these lists")]
        let older = [
            result.output_file_symlinks,
            result.output_directory_symlinks,
        ];
        for link in older.into_iter().flatten().chain(result.output_symlinks) {
            this.add(link.path, Node::Symlink(link.target));
        }
        this.entries.sort_by(|one, other| one.name.cmp(&other.name));
        this.entries.dedup();
        Ok(this)
    }

    /// Builds the parent directories of all outputs, and returns the digest of the root. Their
    /// entry names are validated when they are read, as for any directory.
    pub fn root(&mut self) -> Result<Digest, Error> {
        // The only output is the whole working directory, which BuildStream and recc may request.
        if let [Entry { name, node }] = &self.entries[..]
            && let ("" | ".", Node::Directory(root)) = (&**name, node)
        {
            return Ok(*root);
        }
        let mut unbuilt = BTreeMap::from([(String::new(), Directory::default())]);
        for Entry { name: path, node } in &self.entries {
            check_path(path)?;
            insert(&mut unbuilt, path, node)?;
        }
        // A directory sorts before its contents, so this builds children first.
        while let Some((path, directory)) = unbuilt.pop_last() {
            let blob = self.store_inline(directory.encode_to_vec().into());
            if path.is_empty() {
                return Ok(blob);
            }
            self.check_count()?;
            insert(&mut unbuilt, &path, &Node::Directory(blob))?;
        }
        Err(malformed(""))
    }

    pub fn memory_bytes(&self) -> u64 {
        let blobs = self.inline.keys().map(|blob| blob.size + 100);
        blobs.sum::<u64>() + 200 * self.entries.len() as u64
    }

    fn add(&mut self, name: String, node: Node) {
        self.entries.push(Entry { name, node });
    }

    fn store_inline(&mut self, bytes: Bytes) -> Digest {
        let blob = Digest::of_within(&bytes, self.space);
        self.inline.insert(blob, bytes);
        blob
    }

    fn check_count(&self) -> Result<(), Error> {
        if self.inline.len() <= MAX_DIRECTORIES {
            Ok(())
        } else {
            Err(Error::Unreadable(format!(
                "the result has more than {MAX_DIRECTORIES} directories"
            )))
        }
    }

    /// Returns the root of an output directory.
    async fn read_tree(
        &mut self,
        output: &OutputDirectory,
        remaining_bytes: &mut u64,
    ) -> Result<Digest, Error> {
        let Some(tree) = digest::within(output.tree_digest.as_ref(), self.space) else {
            let root = digest::within(output.root_directory_digest.as_ref(), self.space);
            return root.ok_or_else(|| malformed(&output.path));
        };
        let bytes = read_one(&*self.inner, tree, "tree", *remaining_bytes).await?;
        *remaining_bytes -= tree.size;
        let mut root = self.store_inline(Bytes::new());
        for field in entries(&bytes) {
            let (kind, directory) = field.ok_or_else(|| malformed(&output.path))?;
            let directory = self.store_inline(bytes.slice_ref(directory));
            self.check_count()?;
            if kind == EntryKind::File {
                root = directory;
            }
        }
        Ok(root)
    }
}

fn insert(unbuilt: &mut BTreeMap<String, Directory>, path: &str, node: &Node) -> Result<(), Error> {
    if path.starts_with('/') {
        return Err(malformed(path));
    }
    let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
    let parent = unbuilt.entry(parent.into()).or_default();
    let name = name.into();
    match node.clone() {
        Node::File { digest, executable } => parent.files.push(FileNode {
            name,
            digest: Some(to_wire(digest)),
            is_executable: executable,
            ..FileNode::default()
        }),
        Node::Directory(digest) => {
            let digest = Some(to_wire(digest));
            parent.directories.push(DirectoryNode { name, digest });
        }
        Node::Symlink(target) => parent.symlinks.push(SymlinkNode {
            name,
            target,
            ..SymlinkNode::default()
        }),
    }
    Ok(())
}

fn malformed(path: &str) -> Error {
    Error::Unreadable(format!("the output {path:?} is malformed"))
}

#[async_trait]
impl Source for Outputs {
    async fn find(&self, name: &str) -> Result<Option<Target>, Error> {
        self.inner.find(name).await
    }

    async fn read(&self, blobs: &[Digest]) -> Result<Vec<Bytes>, Error> {
        let mut stored = blobs.to_vec();
        stored.retain(|blob| !self.inline.contains_key(blob));
        let mut stored = self.inner.read(&stored).await?.into_iter();
        let read = |blob| self.inline.get(blob).cloned().or_else(|| stored.next());
        Ok(blobs.iter().filter_map(read).collect())
    }

    async fn open(&self, blob: Digest) -> Result<Content, Error> {
        match self.inline.get(&blob) {
            Some(bytes) => Ok(stream::iter([Ok(bytes.clone())]).boxed()),
            None => self.inner.open(blob).await,
        }
    }
}
