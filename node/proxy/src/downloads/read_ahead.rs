//! Loads the blobs of a BuildStream artifact before the client asks for them.
//!
//! Each request of the client shows that it is missing something, and allows the next step:
//!
//! | The client | The proxy loads |
//! |---|---|
//! | finds a ref | the artifact's message |
//! | reads that message | its logs and metadata, and its directories in one call |
//! | reads the root directory | the files, at most [`WINDOW_BYTES`] ahead of the client's reads |
//!
//! Every download is paid for with [credit](super::credit).

use std::{
    collections::HashSet,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::timeout};
use tonic::Code;
use weir_core::{
    Digest,
    blob::{Verified, batches_by_size},
    sized_lru::SizedLru,
    task::spawn,
};
use weir_reapi::{
    artifact::{Format, OPTIONAL, in_parts},
    transfer::batch_cost,
    tree::{self, BatchLimits, Frontier},
};
use weir_replication::chunking::AVERAGE_CHUNK_BYTES;

use super::{
    Reader,
    loads::{BATCH_BYTES, Confirm, Load, Outcome},
};

/// Maximum size of the blobs of one tree that are loaded ahead and not read yet.
const WINDOW_BYTES: u64 = 16 << 20;

/// Time after which a tree is given up if the client reads nothing that was loaded ahead.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of trees that are walked at once, and of the files that each walk lists.
const MAX_WALKS: usize = 64;
const MAX_FILES: usize = 200_000;

/// Maximum number of blobs whose role is remembered.
const MAX_HINTS: u64 = 10_000;

/// Number of large files of one tree whose chunks are looked up at once.
const MAX_CONCURRENT_SPLITS: usize = 16;

/// The bytes that one chunk takes in a list of chunks.
const LISTED_CHUNK_BYTES: u64 = 72;

/// What a blob is, for those that lead to others.
#[derive(Clone, Copy)]
enum Role {
    Message(Format),
    Root,
}

pub(super) struct Hints {
    /// The roles by instance and blob, until the client reads the blob. The blocking mutex is held
    /// for map operations only.
    roles: Mutex<SizedLru<(u64, Digest), Option<Role>>>,
    walks: Arc<Semaphore>,
}

impl Default for Hints {
    fn default() -> Self {
        Self {
            roles: Mutex::default(),
            walks: Arc::new(Semaphore::new(MAX_WALKS)),
        }
    }
}

/// What loading one blob ahead has cost. It is returned only if a client asks for the blob.
pub(super) struct Ticket {
    paid_bytes: u64,
    /// The window of the blob's tree, and the bytes that the blob takes of it.
    window: Option<(Arc<Semaphore>, u64)>,
}

impl Ticket {
    /// Frees the blob's part of the window, and returns the credit that was paid for it.
    pub(super) fn redeem(self) -> u64 {
        if let Some((window, bytes)) = self.window {
            window.add_permits(bytes as usize);
        }
        self.paid_bytes
    }
}

impl Reader {
    /// Prepares for the read of a message that a ref points to.
    pub(super) async fn expect_message(&self, message: Digest, format: Format) {
        self.expect(message, Role::Message(format));
        self.try_load(&[message]).await;
    }

    /// Takes the next step if the client has read a blob that leads to others.
    pub(super) fn follow(&self, blob: Digest, bytes: &Bytes) {
        let mut roles = self.shared.hints.roles.lock();
        let role = roles.get(&(self.instance.id, blob)).and_then(Option::take);
        drop(roles);
        let this = self.clone();
        match role {
            Some(Role::Message(format)) => {
                let references = format.references(bytes, blob.space);
                let metadata = in_parts(&references.blobs, !OPTIONAL);
                let root = in_parts(&references.trees, !OPTIONAL).first().copied();
                root.inspect(|root| self.expect(*root, Role::Root));
                spawn(async move { this.load_metadata(metadata, root).await });
            }
            Some(Role::Root) => {
                if let Ok(walk) = Arc::clone(&self.shared.hints.walks).try_acquire_owned() {
                    spawn(async move { (this.load_tree(blob).await, walk) });
                }
            }
            None => {}
        }
    }

    fn expect(&self, blob: Digest, role: Role) {
        let mut roles = self.shared.hints.roles.lock();
        roles.insert((self.instance.id, blob), Some(role), 1);
        roles.shrink_to(MAX_HINTS);
    }

    async fn load_metadata(&self, mut blobs: Vec<Digest>, root: Option<Digest>) {
        if let Some(root) = root.filter(|root| self.is_small(root)) {
            let is_new = self.shared.disk.stored(&[root]).await.is_empty() && !self.is_loaded(root);
            if !is_new || self.instance.has_no_trees.load(Relaxed) {
                blobs.push(root);
            } else if self.shared.credit.try_spend(root.size) {
                self.start_with(root, self.clone().download_tree(root));
                self.attach(
                    root,
                    Ticket {
                        paid_bytes: root.size,
                        window: None,
                    },
                );
            }
        }
        self.try_load(&blobs).await;
    }

    /// Downloads the top of a tree. Adds its directories to the loads, and returns the root.
    async fn download_tree(self, root: Digest) -> Option<Bytes> {
        let tree = self.instance.client.top_of_tree(root).await;
        let is_unsupported = tree
            .as_ref()
            .is_err_and(|error| error.code() == Code::Unimplemented);
        self.instance.has_no_trees.fetch_or(is_unsupported, Relaxed);
        let mut directories = Verified::of_all(tree.ok()?, root.space);
        let position = directories
            .iter()
            .position(|verified| verified.digest() == root)?;
        let first = directories.swap_remove(position);
        self.shared.disk.keep(vec![first.clone()]);
        let blobs = Vec::from_iter(directories.iter().map(Verified::digest));
        self.shared
            .credit
            .charge(blobs.iter().map(|digest| digest.size).sum());
        self.add(directories);
        for blob in blobs {
            self.attach(
                blob,
                Ticket {
                    paid_bytes: blob.size,
                    window: None,
                },
            );
        }
        Some(first.into_bytes())
    }

    /// Loads small blobs, if there is credit for them now.
    async fn try_load(&self, blobs: &[Digest]) {
        let mut blobs = blobs.to_vec();
        blobs.retain(|blob| self.is_small(blob) && !self.is_loaded(*blob));
        let stored = self.shared.disk.stored(&blobs).await;
        if self.shared.credit.try_spend(self.price(&blobs, &stored)) {
            self.start_ahead(&blobs, &stored, Confirm::Yes, None);
        }
    }

    /// Loads the directories and the files below a root, while the client keeps reading them.
    async fn load_tree(&self, root: Digest) -> Option<()> {
        let window = &Arc::new(Semaphore::new(WINDOW_BYTES as usize));
        let mut frontier = Frontier::new([root]);
        let mut blobs = Vec::new();
        let mut files = Vec::new();
        let limits = BatchLimits {
            bytes: BATCH_BYTES,
            blobs: 2_000,
        };
        while let Some(mut batch) = frontier
            .next_batch(limits)
            .filter(|_| files.len() < MAX_FILES)
        {
            batch.retain(|digest| self.is_small(digest));
            let stored = self.shared.disk.stored(&batch).await;
            self.load(&batch, &stored, Confirm::No, None).await?;
            let loads = self.start(&batch, &stored, Confirm::No);
            for bytes in self.finish(&loads).await {
                let named = tree::parse_directory(&bytes?)?;
                frontier.add(
                    named
                        .directories
                        .iter()
                        .map(|digest| digest.within(root.space)),
                );
                files.extend(named.blobs.iter().map(|digest| digest.within(root.space)));
            }
            blobs.extend(batch);
        }
        let mut seen = HashSet::new();
        files.retain(|file| file.size > 0 && seen.insert(*file));
        let (small, large): (Vec<_>, Vec<_>) =
            files.into_iter().partition(|digest| self.is_small(digest));
        // The directories that were read from the disk still need their confirmation.
        blobs.extend(small);
        let chunks = |file: Digest| async move {
            let stored = self.shared.disk.stored(&[file]).await;
            self.load(&[file], &stored, Confirm::Yes, None).await?;
            let load = self.start(&[file], &stored, Confirm::Yes).pop();
            load.as_ref().map(Load::outcome)?.await.chunks()
        };
        let large = Vec::from_iter(large.into_iter().filter(|digest| !self.is_loaded(*digest)));
        let mut lists = stream::iter(large)
            .map(chunks)
            .buffered(MAX_CONCURRENT_SPLITS)
            .boxed();
        let small = self.load_all(&blobs, Confirm::Yes, window);
        let (small, mut next) = tokio::join!(small, lists.next());
        small?;
        while let Some(chunks) = next {
            self.load_all(&chunks.unwrap_or_default(), Confirm::No, window)
                .await?;
            next = lists.next().await;
        }
        Some(())
    }

    async fn load_all(
        &self,
        blobs: &[Digest],
        confirm: Confirm,
        window: &Arc<Semaphore>,
    ) -> Option<()> {
        for batch in batches_by_size(blobs, BATCH_BYTES) {
            let stored = self.shared.disk.stored(batch).await;
            self.load(batch, &stored, confirm, Some(window)).await?;
        }
        Some(())
    }

    /// Waits for room in the window and for credit, and starts to load a batch. Returns `None` if
    /// the client has stopped reading.
    async fn load(
        &self,
        batch: &[Digest],
        stored: &HashSet<Digest>,
        confirm: Confirm,
        window: Option<&Arc<Semaphore>>,
    ) -> Option<()> {
        let is_needed = |blob: &Digest| {
            !self.is_loaded(*blob) && (confirm == Confirm::Yes || !stored.contains(blob))
        };
        let mut blobs = Vec::from_iter(batch.iter().copied().filter(is_needed));
        let bytes = blobs.iter().map(|digest| digest.size).sum::<u64>();
        let paid = self.price(&blobs, stored);
        let admitted = async {
            if let Some(window) = window {
                drop(window.acquire_many(bytes.min(WINDOW_BYTES) as u32).await);
            }
            self.shared.credit.spend(paid).await;
        };
        timeout(TIMEOUT, admitted).await.ok()?;
        // The client may have asked for some of the blobs in the meantime.
        blobs.retain(is_needed);
        self.shared
            .credit
            .refund(paid.saturating_sub(self.price(&blobs, stored)));
        self.start_ahead(&blobs, stored, confirm, window);
        Some(())
    }

    fn start_ahead(
        &self,
        blobs: &[Digest],
        stored: &HashSet<Digest>,
        confirm: Confirm,
        window: Option<&Arc<Semaphore>>,
    ) {
        self.start(blobs, stored, confirm);
        for blob in blobs {
            let taken = |semaphore: &Arc<Semaphore>| {
                (
                    Arc::clone(semaphore),
                    semaphore.forget_permits(blob.size as usize) as u64,
                )
            };
            let ticket = Ticket {
                paid_bytes: self.price(&[*blob], stored),
                window: window.map(taken),
            };
            self.attach(*blob, ticket);
        }
    }

    /// Returns the credit that loading these blobs costs. A confirmation downloads nothing, and the
    /// load of a large blob only its list of chunks.
    fn price(&self, blobs: &[Digest], stored: &HashSet<Digest>) -> u64 {
        let price = |blob: &Digest| {
            if self.is_small(blob) {
                batch_cost(blob)
            } else {
                blob.size / AVERAGE_CHUNK_BYTES * LISTED_CHUNK_BYTES
            }
        };
        let missing = blobs.iter().filter(|blob| !stored.contains(blob));
        missing.map(price).sum()
    }
}

impl Outcome {
    fn chunks(self) -> Option<Arc<[Digest]>> {
        match self {
            Self::Chunks(chunks) => Some(chunks),
            _ => None,
        }
    }
}
