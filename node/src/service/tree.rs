//! Directory messages below a root, in pages.
//!
//! Directories go level by level, each once. A page token is the number of
//! directories sent before it: the walk is repeated from the root and skips
//! them. The tempting alternative, to keep the state of the walk between calls,
//! would have to be bounded, shared between nodes and expired.
//!
//! Directories are returned as the bytes that are stored. Decoded and encoded again
//! they might differ (fields of newer clients), and no longer hash to the digest
//! under which their parent names them.

use std::{
    collections::{HashSet, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use weir_cluster::{Digest, blob::BlobStore};

use super::{Error, blobs::Blobs, closure, directories};
use crate::listen::caller::Caller;

/// Limit of directories in one tree. Their digests are in memory while it is sent.
pub(crate) const TREE_DIRECTORIES: usize = 200_000;

/// A part of a tree.
#[derive(Default)]
pub(crate) struct TreePage {
    /// Encoded Directory messages.
    pub(crate) directories: Vec<Bytes>,
    /// Number of directories before the next page, if there is one.
    pub(crate) next: Option<usize>,
}

/// Limits of a page. It holds one directory at least.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PageLimits {
    pub(crate) directories: usize,
    pub(crate) bytes: usize,
}

impl Blobs {
    /// Begins to read a tree, after its first `skip` directories.
    pub(crate) fn tree(
        &self,
        caller: &Caller,
        root: Digest,
        skip: usize,
        page: PageLimits,
    ) -> Result<TreeWalk, Error> {
        caller.check_pull()?;
        let root = root.within(caller.keyspace());
        tracing::debug!(%caller, %root, skip, "tree");
        Ok(TreeWalk {
            store: self.store.clone(),
            page,
            skip,
            passed: 0,
            seen: HashSet::from([root]),
            ready: VecDeque::new(),
            level: vec![root],
            below: Vec::new(),
            root,
            started: false,
        })
    }
}

/// The state of a walk through a tree.
pub(crate) struct TreeWalk {
    store: Arc<dyn BlobStore>,
    page: PageLimits,
    /// Directories still to skip, as they were on earlier pages.
    skip: usize,
    /// Directories sent or skipped so far.
    passed: usize,
    seen: HashSet<Digest>,
    /// Read, in order, not sent yet.
    ready: VecDeque<Bytes>,
    /// To be read, in order: this level and the next.
    level: Vec<Digest>,
    below: Vec<Digest>,
    root: Digest,
    started: bool,
}

impl TreeWalk {
    /// The next page; `None` when all is sent. The first page always comes,
    /// if need be empty.
    pub(crate) async fn next_page(&mut self) -> Result<Option<TreePage>, Error> {
        let mut page = TreePage::default();
        let mut bytes = 0;
        while page.directories.len() < self.page.directories {
            if self.ready.is_empty() && !self.read_more().await? {
                break;
            }
            let Some(next) = self.ready.pop_front() else {
                break;
            };
            if self.skip > 0 {
                self.skip -= 1;
                self.passed += 1;
                continue;
            }
            if !page.directories.is_empty() && bytes + next.len() > self.page.bytes {
                self.ready.push_front(next);
                break;
            }
            self.passed += 1;
            bytes += next.len();
            page.directories.push(next);
        }
        if page.directories.is_empty() && self.started {
            return Ok(None);
        }
        self.started = true;
        // Reads ahead, since a token is returned only if another page follows.
        if !self.ready.is_empty() || self.read_more().await? {
            page.next = Some(self.passed);
        }
        Ok(Some(page))
    }

    /// Reads until a directory is ready; `false` at the end of the tree.
    async fn read_more(&mut self) -> Result<bool, Error> {
        while self.ready.is_empty() {
            if self.level.is_empty() {
                self.level = std::mem::take(&mut self.below);
            }
            if self.level.is_empty() {
                return Ok(false);
            }
            let batch = directories::next_batch(&self.level).to_vec();
            // Before it is read: the memory of a call is sized for pages.
            if let Some(large) = batch.iter().find(|it| it.size > self.page.bytes as u64) {
                let why = "it does not fit into a message; read it by ByteStream";
                return Err(unsendable(*large, why));
            }
            let found = directories::read_batch(&*self.store, &batch).await;
            self.level.drain(..batch.len());
            for (digest, bytes) in batch.into_iter().zip(found) {
                match bytes? {
                    Some(bytes) => self.take(digest, bytes)?,
                    // Absent directories are left out; the root may not be absent.
                    None if digest == self.root => return Err(Error::RootAbsent(digest)),
                    None => {}
                }
            }
        }
        Ok(true)
    }

    fn take(&mut self, digest: Digest, bytes: Bytes) -> Result<(), Error> {
        let children = closure::subdirectories(&bytes);
        for child in children.ok_or_else(|| unsendable(digest, "it is malformed"))? {
            let child = child.within(digest.space);
            if self.seen.insert(child) {
                self.below.push(child);
            }
        }
        if self.seen.len() > TREE_DIRECTORIES {
            return Err(Error::invalid(format!(
                "tree has more than {TREE_DIRECTORIES} directories; read it level by level"
            )));
        }
        self.ready.push_back(bytes);
        Ok(())
    }
}

fn unsendable(digest: Digest, why: &str) -> Error {
    Error::invalid(format!(
        "blob {digest} cannot be sent as a Directory: {why}"
    ))
}
