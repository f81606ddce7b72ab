//! The blob service: presence checks and reads. Batches are in `batches`, and streamed uploads in
//! `uploads`.

use std::{borrow::Cow, sync::Arc};

use futures::FutureExt;
use tracing::instrument;
use weir_core::{
    BlobHash, Digest,
    blob::{BlobStore, BlobStream, ByteRange},
};
use weir_listener::{
    config::ApiConfig,
    listen::{
        admission::{
            Limits,
            download::{Admitted, Bursts, Download},
        },
        caller::Caller,
    },
};
use weir_replication::chunking::Chunked;

use super::{
    Error, read_through::Sources, readable::ReadCheck, resumable_uploads::ResumableUploads,
    settings::ClusterSettings,
};
use crate::demotion::{Demotions, lease_for};

/// The blob service: access to the cluster's blobs, subject to the caller's permissions.
pub struct Blobs {
    pub(super) store: Arc<dyn BlobStore>,
    /// The archive and upstreams that reads fall back to. Presence checks and uploads do not use
    /// them.
    pub(super) sources: Sources,
    /// The chunking layer below `store`. It does not hide purged blobs.
    pub(super) chunked: Option<Chunked>,
    pub(super) resumable: Arc<ResumableUploads>,
    readable: ReadCheck,
    pub(super) demotions: Demotions,
    pub(super) settings: ClusterSettings,
    pub(super) limits: Arc<Limits>,
    max_blob_bytes: u64,
    /// Maximum size of a Directory message that is sent as part of a tree.
    pub(super) max_directory_bytes: u64,
}

/// Returns the digests translated into the caller's keyspace.
pub(super) fn within<'a>(caller: &Caller, digests: &'a [Digest]) -> Cow<'a, [Digest]> {
    let space = caller.keyspace();
    if digests.iter().all(|digest| digest.space == space) {
        Cow::Borrowed(digests)
    } else {
        digests.iter().map(|digest| digest.within(space)).collect()
    }
}

pub(super) async fn read_in_bursts(
    bursts: Bursts,
    store: Arc<dyn BlobStore>,
    digest: Digest,
    range: ByteRange,
) -> Result<BlobStream, weir_core::Error> {
    let open = move |range| {
        let store = Arc::clone(&store);
        async move { store.get(digest, range).await }.boxed()
    };
    bursts.read(Box::new(open), range.bytes_of(digest)?).await
}

impl Blobs {
    pub(super) fn new(
        sources: Sources,
        chunked: Option<Chunked>,
        readable: ReadCheck,
        settings: ClusterSettings,
        limits: Arc<Limits>,
        config: &ApiConfig,
    ) -> Self {
        Self {
            store: Arc::clone(&sources.transfers.store),
            demotions: Demotions::new(Arc::clone(&sources.transfers.store)),
            sources,
            chunked,
            readable,
            resumable: ResumableUploads::new(config),
            settings,
            limits,
            max_blob_bytes: config.max_blob_bytes,
            max_directory_bytes: config.max_result_bytes,
        }
    }

    /// Returns the digests of the missing blobs, and renews the leases of all others.
    #[instrument(level = "debug", skip_all, fields(%caller, digests = digests.len()))]
    pub async fn find_missing(
        &self,
        caller: &Caller,
        digests: &[Digest],
    ) -> Result<Vec<Digest>, Error> {
        let digests = within(caller, digests);
        if !caller.is_served()? {
            return Ok(digests.into_owned());
        }
        let lease = lease_for(caller, self.settings.lease());
        let missing = self.store.find_missing(&digests, lease).await?;
        let missing = missing.into_iter();
        Ok(missing
            .filter_map(|index| digests.get(index as usize).copied())
            .collect())
    }

    /// Returns the digest of the blob with this hash. Returns `None` only if the blob is certainly
    /// absent.
    #[instrument(level = "debug", skip_all, fields(%caller))]
    pub async fn find(&self, caller: &Caller, blob: BlobHash) -> Result<Option<Digest>, Error> {
        caller.check_pull()?;
        let blob = blob.within(caller.keyspace());
        let size = self.store.size_of(blob).await?;
        Ok(size.map(|size| blob.with_size(size)))
    }

    /// Returns `true` if a blob is readable, and renews its lease. Returns `false` only if it is
    /// certainly absent. A blob that too few owners have is stored again in the background.
    pub async fn is_present(&self, caller: &Caller, digest: Digest) -> Result<bool, Error> {
        Ok(self.first_absent(caller, &[digest]).await?.is_none())
    }

    /// Checks several blobs like [`Self::is_present`], and returns one that is certainly absent, if
    /// any.
    pub(super) async fn first_absent(
        &self,
        caller: &Caller,
        digests: &[Digest],
    ) -> Result<Option<Digest>, Error> {
        caller.check_pull()?;
        let digests = within(caller, digests);
        let readable = self.readable.check(&digests, self.settings.lease()).await?;
        Ok(readable.absent())
    }

    /// Reads a range of a blob as a stream.
    #[instrument(level = "debug", skip_all, fields(%caller, size = digest.size))]
    pub async fn read(
        &self,
        caller: &Caller,
        digest: Digest,
        range: ByteRange,
    ) -> Result<Download, Error> {
        caller.check_pull()?;
        let digest = digest.within(caller.keyspace());
        let store = self.sources.store_for(caller);
        Ok(match self.admit_download(caller, digest).await? {
            Admitted::Stream(permit) => Download::whole(store.get(digest, range).await?, permit),
            Admitted::Bursts(bursts) => {
                let read = read_in_bursts(bursts, store.into_owned(), digest, range);
                Download::sliced(Box::pin(read).await?)
            }
        })
    }

    pub(super) async fn admit_download(
        &self,
        caller: &Caller,
        digest: Digest,
    ) -> Result<Admitted, Error> {
        let share = self.limits.responses.share_of(caller);
        Ok(share.admit_download(digest.size).await?)
    }

    /// Rejects a blob that exceeds the maximum size announced to clients.
    pub fn check_size(&self, digest: Digest) -> Result<(), Error> {
        if digest.size > self.max_blob_bytes {
            return Err(Error::TooLarge(self.max_blob_bytes));
        }
        Ok(())
    }
}
