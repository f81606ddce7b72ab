//! Reads the Directory messages below a root, in pages.
//!
//! Directories are returned level by level, each once. A page token is the number of directories
//! sent before it: the walk is repeated from the root and skips them. The tempting alternative, to
//! keep the state of the walk between calls, would have to be bounded, shared between nodes and
//! expired.
//!
//! Directories are returned exactly as they are stored. Decoding and re-encoding could drop fields
//! of newer clients, and a directory would then no longer match the digest by which its parent
//! references it.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use weir_core::{Digest, blob::BlobStore};
use weir_listener::listen::{
    admission::memory_budget::{MemoryPermit, Share},
    caller::Caller,
};
use weir_reapi::tree::{BatchLimits, Frontier, MAX_DIRECTORIES, subdirectories};

use crate::{Error, blobs::Blobs, directories};

/// One page of the directories of a tree.
#[derive(Default)]
pub struct TreePage {
    /// Encoded Directory messages.
    pub directories: Vec<Bytes>,
    /// Number of directories before the next page, if there is one.
    pub next: Option<usize>,
    /// Memory permit for a directory that is larger than a page.
    pub permit: Option<MemoryPermit>,
}

/// Size limits of a page. A page always holds at least one directory, even one that exceeds them.
#[derive(Clone, Copy, Debug)]
pub struct PageLimits {
    pub directories: usize,
    pub bytes: usize,
}

impl Blobs {
    /// Begins to read a tree, after its first `skip` directories.
    pub fn tree(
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
            store: self.sources.store_for(caller).into_owned(),
            share: self.limits.responses.share_of(caller),
            max_directory_bytes: self.max_directory_bytes,
            page,
            skip,
            passed: 0,
            frontier: Frontier::new([root]),
            ready: VecDeque::new(),
            root,
            started: false,
        })
    }
}

/// The state of a walk through a tree.
pub struct TreeWalk {
    store: Arc<dyn BlobStore>,
    share: Share,
    max_directory_bytes: u64,
    page: PageLimits,
    /// Number of directories still to skip because they were on earlier pages.
    skip: usize,
    /// Number of directories sent or skipped so far.
    passed: usize,
    frontier: Frontier,
    /// Directories that were read but not yet sent, in order.
    ready: VecDeque<(Bytes, Option<MemoryPermit>)>,
    root: Digest,
    started: bool,
}

impl TreeWalk {
    /// Returns the next page, or `None` when all directories are sent. The first page is always
    /// returned, even if it is empty.
    pub async fn next_page(&mut self) -> Result<Option<TreePage>, Error> {
        let mut page = TreePage::default();
        let mut bytes = 0;
        while page.directories.len() < self.page.directories {
            if self.ready.is_empty() && !self.read_more().await? {
                break;
            }
            let Some((next, permit)) = self.ready.pop_front() else {
                break;
            };
            if self.skip > 0 {
                self.skip -= 1;
                self.passed += 1;
                continue;
            }
            if !page.directories.is_empty() && bytes + next.len() > self.page.bytes {
                self.ready.push_front((next, permit));
                break;
            }
            self.passed += 1;
            bytes += next.len();
            page.directories.push(next);
            page.permit = page.permit.or(permit);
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

    /// Reads until a directory is ready to be sent. Returns `false` at the end of the tree.
    async fn read_more(&mut self) -> Result<bool, Error> {
        while self.ready.is_empty() {
            let Some(batch) = self.frontier.next_batch(BatchLimits::STORE) else {
                return Ok(false);
            };
            // Two such directories do not fit into one batch.
            let large = batch
                .iter()
                .find(|digest| digest.size > self.page.bytes as u64);
            let mut permit = large.map(|digest| self.reserve(*digest)).transpose()?;
            let large = large.copied();
            let found = directories::read_batch(&*self.store, &batch).await;
            for (digest, bytes) in batch.into_iter().zip(found) {
                match bytes? {
                    Some(bytes) => {
                        self.visit(digest, &bytes)?;
                        let permit = permit.take_if(|_| large == Some(digest));
                        self.ready.push_back((bytes, permit));
                    }
                    // Absent directories are left out; the root may not be absent.
                    None if digest == self.root => return Err(Error::RootAbsent(digest)),
                    None => {}
                }
            }
        }
        Ok(true)
    }

    /// Reserves memory for an oversized directory and its copy in the response, since the call's
    /// own permit covers only normal pages. Fails instead of waiting, because the call already
    /// holds part of the same budget.
    fn reserve(&self, directory: Digest) -> Result<MemoryPermit, Error> {
        let limit = self.max_directory_bytes;
        if directory.size > limit {
            let reason = format!(
                "it is over the limit of {limit} bytes (api.max_result_bytes); read it by ByteStream"
            );
            return Err(unsendable(directory, &reason));
        }
        Ok(self.share.reserve_or_fail(2 * directory.size)?)
    }

    /// Queues the subdirectories of a directory to be read.
    fn visit(&mut self, digest: Digest, bytes: &[u8]) -> Result<(), Error> {
        let children =
            subdirectories(bytes).ok_or_else(|| unsendable(digest, "it is malformed"))?;
        self.frontier
            .add(children.iter().map(|child| child.within(digest.space)));
        if self.frontier.seen() > MAX_DIRECTORIES {
            return Err(Error::invalid(format!(
                "tree has more than {MAX_DIRECTORIES} directories; read it level by level"
            )));
        }
        Ok(())
    }
}

fn unsendable(digest: Digest, reason: &str) -> Error {
    Error::invalid(format!(
        "blob {digest} cannot be sent as a Directory: {reason}"
    ))
}
