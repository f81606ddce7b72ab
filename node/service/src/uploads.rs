//! Streamed uploads of one blob, which can be resumed after an interruption.
//!
//! A chunked upload has its progress in the cluster. Any other is in the hands of its owners, where
//! only this node can continue it. So that its client also advances through other nodes, its first
//! bytes are recorded in the cluster when it is interrupted, and an upload that is resumed from there
//! is chunked. Recording all of it from the start would double the cost of every upload.

use std::{mem, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::TryStreamExt;
use tokio::{runtime::Handle, time::timeout};
use tracing::{Instrument, Span, debug_span, instrument};
use weir_auth::access::{Permission, Permit};
use weir_core::{
    Digest, Error as BlobError,
    blob::{BlobStream, Put, SMALL_BLOB_BYTES, STREAM_BUFFER_BYTES, Upload, Verified, put_blob},
};
use weir_replication::chunking::{Chunked, MAX_CHUNK_BYTES};
use weir_server::listen::caller::Caller;

use super::{
    Error,
    admitted_upload::{AdmittedUpload, Target},
    blobs::Blobs,
    resumable_uploads::ResumableUploads,
};

/// First bytes of an upload that are kept to be recorded.
const PREFIX_BYTES: u64 = 4 << 10;

/// Longest wait of a resumed upload for the memory to be chunked; then it is stored whole.
const CHUNKING_TIMEOUT: Duration = Duration::from_secs(2);

/// An upload that is being received. If it is dropped between two writes, as when the
/// client vanishes, this node can continue it. If it is dropped within a write, only its progress in
/// the cluster is left, since nobody can tell how much of the block was accepted.
pub struct ActiveUpload {
    resumable: Arc<ResumableUploads>,
    /// Empty if it cannot be resumed, or records its progress itself.
    name: String,
    offset: u64,
    upload: Option<Box<dyn Upload>>,
    prefix: Option<Prefix>,
    span: Span,
}

/// A copy of the first bytes of an upload that is not chunked.
struct Prefix {
    chunked: Chunked,
    digest: Digest,
    bytes: Vec<u8>,
    limit: usize,
}

/// The state of an upload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UploadStatus {
    /// Bytes that need not be sent again.
    pub committed_bytes: u64,
    pub is_complete: bool,
}

impl Blobs {
    /// Begins an upload, or resumes an interrupted one of the same name after `start`
    /// bytes; `None` if the blob is present, or not to be kept.
    pub async fn upload(
        &self,
        caller: &Caller,
        digest: Digest,
        name: &str,
        start: u64,
    ) -> Result<Option<ActiveUpload>, Error> {
        self.begin(caller, digest, name, start, false).await
    }

    async fn begin(
        &self,
        caller: &Caller,
        digest: Digest,
        name: &str,
        start: u64,
        is_compressed: bool,
    ) -> Result<Option<ActiveUpload>, Error> {
        if caller.permit(Permission::Store)? == Permit::Skip {
            return Ok(None);
        }
        let span = debug_span!("upload", %caller, size = digest.size);
        let target = Target {
            store: Arc::clone(&self.store),
            digest: digest.within(caller.keyspace()),
            is_compressed,
        };
        let opening = self.open(caller, target, name, start, span.clone());
        match opening.instrument(span).await {
            // The store asks for a blob that one owner still lacks, while its status is complete.
            Err(Error::NotResumable(_))
                if self.find_missing(caller, &[digest]).await?.is_empty() =>
            {
                Ok(None)
            }
            opened => opened,
        }
    }

    /// Verifies and stores a small blob whose bytes are all here; on OK it is durable, or not to
    /// be kept.
    #[instrument(name = "upload", level = "debug", skip_all, fields(%caller, size = digest.size))]
    pub async fn store_small(
        &self,
        caller: &Caller,
        digest: Digest,
        bytes: Bytes,
    ) -> Result<(), Error> {
        if caller.permit(Permission::Store)? != Permit::Skip && !digest.is_empty_blob() {
            let blob = Verified::check(digest.within(caller.keyspace()), bytes)?;
            put_blob(&*self.store, blob).await?;
        }
        Ok(())
    }

    /// Begins an upload that cannot be resumed; `None` as for [`Self::upload`].
    pub async fn upload_whole(
        &self,
        caller: &Caller,
        digest: Digest,
    ) -> Result<Option<ActiveUpload>, Error> {
        self.upload(caller, digest, "", 0).await
    }

    /// Begins an upload that comes compressed by zstd, for a digest of the uncompressed bytes;
    /// `None` as for [`Self::upload`].
    ///
    /// It cannot be resumed. The protocol would have a client go on with a new frame at an offset
    /// in the blob, but Bazel has also skipped as many compressed bytes instead.
    pub async fn upload_compressed(
        &self,
        caller: &Caller,
        digest: Digest,
        start: u64,
    ) -> Result<Option<ActiveUpload>, Error> {
        self.begin(caller, digest, "", start, true).await
    }

    /// Fails if the cluster has no space for an upload of this size, or too few nodes respond. For a
    /// client that waits to be asked for its bytes: some uploads find that out only with the first ones.
    pub async fn check_space(&self, caller: &Caller, size: u64) -> Result<(), Error> {
        let probe = Digest {
            size: size.clamp(1, SMALL_BLOB_BYTES),
            ..Digest::of(b"space probe").within(caller.keyspace())
        };
        Ok(self.store.put(probe).await.map(drop)?)
    }

    /// Opens an upload at `start`.
    async fn open(
        &self,
        caller: &Caller,
        target: Target,
        name: &str,
        start: u64,
        span: Span,
    ) -> Result<Option<ActiveUpload>, Error> {
        let digest = target.digest;
        let active = |upload, name: &str, offset, prefix| ActiveUpload {
            resumable: self.resumable.clone(),
            name: name.to_owned(),
            offset,
            upload: Some(upload),
            prefix,
            span,
        };
        if start > 0
            && let Some(upload) = self.resumable.take(name, start)
        {
            return Ok(Some(active(upload, name, start, None)));
        }
        self.resumable.forget(name);
        let chunked = self.chunked.as_ref();
        let chunked = chunked.filter(|it| !name.is_empty() && it.records_progress(digest));
        let begun = AdmittedUpload::begin(target, self.settings.lease(), caller, &self.limits);
        let Some(mut upload) = begun.await? else {
            return Ok(None);
        };
        let mut is_recorded = !name.is_empty() && upload.record_progress(name);
        let mut received = None;
        if start > 0 {
            received = Some(Box::pin(self.read_received(digest, name, start)).await?);
            match Box::pin(put_resumed(
                chunked.filter(|_| !is_recorded && upload.is_streaming()),
                digest,
            ))
            .await?
            {
                Some(Put::Present) => return Ok(None),
                Some(Put::Upload(chunked_upload)) => {
                    upload.replace(chunked_upload);
                    is_recorded = upload.record_progress(name);
                }
                None => {}
            }
        }
        let upload: Box<dyn Upload> = Box::new(upload);
        let mut upload = match is_recorded {
            true => active(upload, "", 0, None),
            false => active(
                upload,
                name,
                0,
                chunked.map(|it| Prefix::new(it, digest, start)),
            ),
        };
        if let Some(mut received) = received {
            while let Some(bytes) = received.try_next().await? {
                upload.write_blocks(bytes).await?;
            }
        }
        Ok(Some(upload))
    }

    /// The first bytes of an interrupted upload, from its progress in the cluster.
    async fn read_received(
        &self,
        digest: Digest,
        name: &str,
        end: u64,
    ) -> Result<BlobStream, Error> {
        let received = match &self.chunked {
            Some(chunked) => chunked.read_prefix(digest, name, end).await?,
            None => None,
        };
        // Clients then query the status, and retry from there.
        received.ok_or(Error::NotResumable(end))
    }

    /// The state of an upload. One that another call is receiving right now counts as not
    /// begun, since it cannot be continued; starting over is always right.
    #[instrument(level = "debug", skip_all, fields(%caller, size = digest.size))]
    pub async fn upload_status(
        &self,
        caller: &Caller,
        digest: Digest,
        name: &str,
    ) -> Result<UploadStatus, Error> {
        let is_skipped = caller.check(Permission::Store)? == Permit::Skip;
        let is_complete = is_skipped || self.find_missing(caller, &[digest]).await?.is_empty();
        if is_complete {
            return Ok(UploadStatus {
                committed_bytes: digest.size,
                is_complete,
            });
        }
        let in_cluster = match &self.chunked {
            Some(chunked) => {
                chunked
                    .progress(digest.within(caller.keyspace()), name)
                    .await?
            }
            None => 0,
        };
        // Clients take the whole size for a finished upload.
        let last = digest.size.saturating_sub(1);
        // An HTTP proxy may send the next request to any node.
        let is_reachable = !caller.connection().route.is_forwarded;
        let here = Some(self.resumable.offset(name)).filter(|it| is_reachable && *it <= last);
        Ok(UploadStatus {
            committed_bytes: in_cluster.min(last).max(here.unwrap_or(0)),
            is_complete,
        })
    }
}

/// Begins the chunked upload that replaces a resumed whole one; none if it has to stay whole.
async fn put_resumed(chunked: Option<&Chunked>, digest: Digest) -> Result<Option<Put>, BlobError> {
    let Some(chunked) = chunked.filter(|_| digest.size > MAX_CHUNK_BYTES) else {
        return Ok(None);
    };
    let put = timeout(CHUNKING_TIMEOUT, chunked.put_chunked(digest)).await;
    put.ok().transpose()
}

impl Prefix {
    fn new(chunked: &Chunked, digest: Digest, start: u64) -> Self {
        // A blob that is too small to be chunked advances by its prefix alone.
        let limit = match start {
            0 => PREFIX_BYTES,
            _ => MAX_CHUNK_BYTES,
        };
        Self {
            chunked: chunked.clone(),
            digest,
            bytes: Vec::new(),
            // With the last byte it would be the blob, which is stored only by a commit.
            limit: limit.min(digest.size.saturating_sub(1)) as usize,
        }
    }

    fn extend(&mut self, bytes: &[u8]) {
        let room = self.limit - self.bytes.len();
        self.bytes
            .extend_from_slice(&bytes[..bytes.len().min(room)]);
    }
}

impl ActiveUpload {
    /// Bytes that were accepted, as the client has sent them.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Hands over the next bytes, as the client has sent them.
    pub async fn write(&mut self, data: Bytes) -> Result<(), Error> {
        let span = self.span.clone();
        Ok(self.write_blocks(data).instrument(span).await?)
    }

    /// Ends the upload; on OK the blob is durable.
    pub async fn commit(mut self) -> Result<(), Error> {
        self.prefix = None;
        let upload = self.take()?;
        Ok(upload.commit().instrument(self.span.clone()).await?)
    }

    /// Drops the upload; it cannot be resumed.
    pub fn give_up(mut self) {
        (self.upload, self.prefix) = (None, None);
    }

    async fn write_blocks(&mut self, mut data: Bytes) -> Result<(), BlobError> {
        while !data.is_empty() {
            let block = data.split_to(data.len().min(STREAM_BUFFER_BYTES));
            let length = block.len() as u64;
            // Out of `self` while it is between two states.
            let mut upload = self.take()?;
            if let Some(prefix) = &mut self.prefix {
                prefix.extend(&block);
            }
            upload
                .write(block)
                .await
                .inspect_err(|_| self.prefix = None)?;
            self.offset += length;
            self.upload = Some(upload);
        }
        Ok(())
    }

    fn take(&mut self) -> Result<Box<dyn Upload>, BlobError> {
        let over = || BlobError::Internal("an upload went on after its end".into());
        self.upload.take().ok_or_else(over)
    }
}

impl Drop for ActiveUpload {
    fn drop(&mut self) {
        // Without a runtime, no task could record or expire it.
        if self.offset == 0 || self.name.is_empty() || Handle::try_current().is_err() {
            return;
        }
        if let Some(Prefix {
            chunked,
            digest,
            bytes,
            ..
        }) = self.prefix.take()
        {
            chunked.record_prefix(digest, &self.name, bytes.into());
        }
        if let Some(upload) = self.upload.take() {
            let name = mem::take(&mut self.name);
            self.resumable.keep(name, upload, self.offset);
        }
    }
}
