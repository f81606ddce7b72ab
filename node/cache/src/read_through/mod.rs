//! Reads of blobs that are outside the cluster (docs/design/archive.md#reading-through).
//!
//! ```text
//! client ─► ReadThrough ─► cluster
//!               │ miss        ▲ stored afterwards
//!               ▼             │
//! copy ────► Transfers: small (in memory), large (in a spool file) ─► archive, upstreams
//! ```
//!
//! Each transfer is a separate task, shared by all readers of that blob from that source, so no
//! reader can stall or cancel it. No read succeeds before the whole blob has matched its digest. No
//! task waits for the budget `Limits::transfers` while it holds part of it.

mod activity;
mod chunks;
mod large;
mod peek;
mod small;
mod store;
#[cfg(test)]
mod tests;
mod verify;

use std::{borrow::Cow, ops::Deref, sync::Arc};

use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use weir_core::{
    Digest,
    blob::{BlobStore, SMALL_BLOB_BYTES},
};
use weir_listener::{
    config::ApiConfig,
    listen::{
        admission::{Limits, memory_budget::MemoryPermit},
        caller::Caller,
    },
};

use self::activity::Activity;
pub use self::peek::{PeekError, or_archived};
pub(super) use self::store::ReadThrough;
use weir_listener::spool::Spool;

use super::{
    checked_assets::CheckedAssets,
    closure_builder::missing,
    settings::ClusterSettings,
    single_flight::SingleFlight,
    sources::{BlobSource, SOURCE_BATCH_BYTES, SourceError, UpstreamCache, Upstreams},
};

/// Number of batches or large blobs that one copy transfers concurrently.
const COPY_CONCURRENCY: usize = 4;

/// Source id of the archive. It cannot collide with the id of an upstream, which contains spaces.
const ARCHIVE_ID: &str = "archive";

/// A source with its identity. Only transfers from the same source are shared: another source may
/// have a blob that this one is missing.
#[derive(Clone)]
pub(super) struct Source {
    pub(super) id: Arc<str>,
    pub(super) blobs: Arc<dyn BlobSource>,
    /// `true` if a client is waiting for copies from this source. Otherwise copies yield to
    /// clients.
    pub(super) is_awaited: bool,
    /// Set for a background transfer that yields to clients. A client that joins the transfer
    /// cancels the token, which ends the yielding.
    yield_token: Option<CancellationToken>,
}

type TransferKey = (Arc<str>, Digest);

impl Source {
    pub(super) fn archive(blobs: Arc<dyn BlobSource>) -> Self {
        Self::new(ARCHIVE_ID, blobs)
    }

    /// Creates the source for an upstream. Its id includes the clusters that the request has passed
    /// through: if a forwarded request joined the transfer of a local client, two clusters that are
    /// each other's upstream would deadlock.
    pub(super) fn upstream(upstream: Arc<dyn UpstreamCache>, caller: &Caller) -> Self {
        let via = caller.via().clusters();
        Self::new(
            &format!("{} {via:?} {}", upstream.name(), caller.instance()),
            upstream,
        )
    }

    fn new(id: &str, blobs: Arc<dyn BlobSource>) -> Self {
        Self {
            id: id.into(),
            blobs,
            is_awaited: false,
            yield_token: None,
        }
    }

    /// Returns the source to use for one transfer of a copy. Unless a client is waiting for the
    /// copy, first waits for a background permit.
    async fn for_copy(&self) -> Self {
        if self.is_awaited {
            return self.clone();
        }
        let yield_token = CancellationToken::new();
        let blobs = self.blobs.in_background(&yield_token).await;
        Self {
            blobs: blobs.unwrap_or_else(|| Arc::clone(&self.blobs)),
            yield_token: Some(yield_token),
            ..self.clone()
        }
    }

    /// Stops a joined background transfer from yielding, unless this source is a background
    /// transfer too.
    fn expedite(&self, joined: Option<&CancellationToken>) {
        if let (None, Some(yield_token)) = (&self.yield_token, joined) {
            yield_token.cancel();
        }
    }

    fn key(&self, blob: Digest) -> TransferKey {
        (Arc::clone(&self.id), blob)
    }
}

/// The external sources of blobs that a node can read from: the archive and the upstreams.
#[derive(Clone)]
pub(super) struct Sources {
    pub(super) transfers: Transfers,
    pub(super) archive: Option<Arc<dyn BlobSource>>,
    pub(super) upstreams: Arc<dyn Upstreams>,
}

impl Sources {
    /// Returns the archive as a source, if the cluster has one.
    pub(super) fn archive(&self) -> Option<Source> {
        let archive = self.archive.as_ref()?;
        let is_set = self.transfers.settings.has_archive();
        is_set.then(|| Source::archive(Arc::clone(archive)))
    }

    /// Returns the store that a caller reads from: the cluster's own, with a fallback to the
    /// archive and the caller's upstreams if there are any.
    pub(super) fn store_for(&self, caller: &Caller) -> Cow<'_, Arc<dyn BlobStore>> {
        // The lookups that lead to these reads use the upstreams of the fallback.
        let fallback = caller.fallback();
        let caller = fallback.as_ref().unwrap_or(caller);
        let upstreams = self.upstreams.for_caller(caller).into_iter();
        let upstreams = upstreams.map(|upstream| Source::upstream(upstream, caller));
        let sources: Vec<_> = self.archive().into_iter().chain(upstreams).collect();
        if sources.is_empty() {
            return Cow::Borrowed(&self.transfers.store);
        }
        let store = ReadThrough::for_client(self.transfers.clone(), sources);
        Cow::Owned(Arc::new(store) as Arc<dyn BlobStore>)
    }
}

/// The transfers of this node from sources into the cluster. Cheap to clone.
#[derive(Clone)]
pub struct Transfers(Arc<Shared>);

/// The state behind [`Transfers`].
pub struct Shared {
    /// The cluster's blobs, without purged ones.
    pub(super) store: Arc<dyn BlobStore>,
    pub(super) settings: ClusterSettings,
    pub(super) limits: Arc<Limits>,
    pub(super) activity: Activity,
    pub(super) checked_assets: CheckedAssets,
    spool: Spool,
    small: SingleFlight<TransferKey, small::Progress>,
    large: SingleFlight<TransferKey, large::Progress>,
    /// Semaphores that limit how many large blobs are downloaded, and uploaded, concurrently.
    downloads: Arc<Semaphore>,
    uploads: Semaphore,
    /// Size of the memory budget `Limits::transfers`.
    budget_bytes: u64,
    max_blob_bytes: u64,
    /// Size above which this node stores blobs as chunks.
    chunk_above_bytes: Option<u64>,
}

impl Deref for Transfers {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.0
    }
}

impl Transfers {
    pub fn new(
        store: Arc<dyn BlobStore>,
        settings: ClusterSettings,
        limits: Arc<Limits>,
        spool: Spool,
        config: &ApiConfig,
    ) -> Self {
        let budget_bytes = config.memory_shares().transfers;
        Self(Arc::new(Shared {
            store,
            settings,
            limits,
            activity: Activity::default(),
            checked_assets: CheckedAssets::new(),
            spool,
            small: SingleFlight::default(),
            large: SingleFlight::default(),
            downloads: Arc::new(Semaphore::new(large::max_concurrent_downloads(
                budget_bytes,
            ))),
            uploads: Semaphore::new(large::max_concurrent_uploads(budget_bytes)),
            budget_bytes,
            max_blob_bytes: config.max_blob_bytes,
            chunk_above_bytes: config.chunking.then_some(config.chunk_above_bytes),
        }))
    }

    /// Copies the blobs that are missing from the cluster out of the archive. On success, all given
    /// blobs are durable and leased.
    pub async fn copy(
        &self,
        source: &Arc<dyn BlobSource>,
        blobs: &[Digest],
    ) -> Result<(), SourceError> {
        let source = Source::archive(Arc::clone(source));
        self.copy_from(&source, blobs).await
    }

    /// Copies blobs like [`Self::copy`], but from any source. Stops at the first failure.
    pub(super) async fn copy_from(
        &self,
        source: &Source,
        blobs: &[Digest],
    ) -> Result<(), SourceError> {
        let missing = missing(&*self.store, blobs, self.settings.lease()).await?;
        let mut wanted: Vec<_> = missing.into_iter().map(|index| blobs[index]).collect();
        wanted.iter().try_for_each(|blob| self.admit(*blob))?;
        source.blobs.sort(&mut wanted).await;
        let (small, large): (Vec<_>, Vec<_>) = wanted.into_iter().partition(is_small);
        let mut copies = Vec::new();
        for blobs in self.batches(&small).into_iter().chain(large.chunks(1)) {
            copies.push(self.copy_batch(source, blobs).boxed());
        }
        let copies = stream::iter(copies).buffer_unordered(COPY_CONCURRENCY);
        copies.boxed().try_collect().await
    }

    /// Copies a batch of small blobs, or one large blob.
    async fn copy_batch(&self, source: &Source, blobs: &[Digest]) -> Result<(), SourceError> {
        let source = &source.for_copy().await;
        // Check again, because client reads may have stored some of the blobs in the meantime.
        let missing = missing(&*self.store, blobs, self.settings.lease()).await?;
        match Vec::from_iter(missing.into_iter().map(|index| blobs[index]))[..] {
            [blob] if !is_small(&blob) => self.copy_large(source, blob).await,
            ref batch => self.copy_small(source, batch).await,
        }
    }

    /// Checks that a source delivers a blob: all of a small one, the beginning of a large one.
    pub(super) async fn probe(&self, source: &Source, blob: Digest) -> Result<(), SourceError> {
        self.admit_read(source, blob)?;
        let read = if is_small(&blob) {
            self.read_small(source, &[blob]).await.pop()
        } else {
            source.blobs.read(blob).await?.next().await
        };
        read.ok_or(SourceError::NotFound(blob))?.map(drop)
    }

    /// Returns the blobs of which the cluster has no copy, and renews the leases of the others.
    pub(super) async fn absent(&self, blobs: &[Digest]) -> Result<Vec<Digest>, SourceError> {
        let copies = self.store.find_copies(blobs, self.settings.lease()).await?;
        let absent = copies.unseen.into_iter();
        Ok(absent.map(|index| blobs[index as usize]).collect())
    }

    /// Rejects a blob that must not be fetched or served: it is purged, or too large to store.
    pub(super) fn admit(&self, blob: Digest) -> Result<(), SourceError> {
        if blob.size > self.max_blob_bytes {
            return Err(SourceError::NotFound(blob));
        }
        self.check_not_purged(blob)
    }

    /// Checks a blob like [`Self::admit`], for a client's read. The size limit does not apply to
    /// the archive: the cluster once accepted those blobs, and lowering the limit later must not
    /// turn a release into a miss.
    pub(super) fn admit_read(&self, source: &Source, blob: Digest) -> Result<(), SourceError> {
        if &*source.id == ARCHIVE_ID {
            self.check_not_purged(blob)
        } else {
            self.admit(blob)
        }
    }

    fn check_not_purged(&self, blob: Digest) -> Result<(), SourceError> {
        let settings = &self.settings;
        let is_purged = settings.with_blob_purges(|purges| purges.contains(&blob.hash));
        if is_purged {
            Err(SourceError::NotFound(blob))
        } else {
            Ok(())
        }
    }

    /// Returns the maximum size of a batch. With a smaller budget batches are smaller, so that
    /// several fit into it.
    fn batch_bytes(&self) -> u64 {
        (self.budget_bytes / 8).clamp(SMALL_BLOB_BYTES, SOURCE_BATCH_BYTES)
    }

    async fn reserve(&self, bytes: u64) -> Result<MemoryPermit, SourceError> {
        let permit = self.limits.transfers.for_the_node().acquire(bytes).await;
        permit.map_err(SourceError::failed)
    }
}

fn is_small(blob: &Digest) -> bool {
    blob.size <= SMALL_BLOB_BYTES
}

/// Returns the error for a transfer whose task ended without a result.
fn aborted() -> SourceError {
    SourceError::failed("the transfer was aborted")
}
