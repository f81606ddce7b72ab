//! Streamed uploads of one blob, which can be resumed after an interruption.
//!
//! A chunked upload records its progress in the cluster. Any other upload is an open stream to the
//! blob's owners, which only this node can continue. So that a client can also make progress
//! through other nodes, the first bytes of such an upload are recorded in the cluster when it is
//! interrupted, and an upload that resumes from there is chunked. Recording everything from the
//! start would double the cost of every upload.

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
use weir_listener::listen::caller::Caller;
use weir_replication::chunking::{Chunked, MAX_CHUNK_BYTES};

use super::{
    Error,
    admitted_upload::{AdmittedUpload, Target},
    blobs::Blobs,
    resumable_uploads::ResumableUploads,
};
use crate::demotion::Demotions;

/// Number of leading bytes of an upload that are copied, to be recorded if the upload is
/// interrupted.
const PREFIX_BYTES: u64 = 4 << 10;

/// Time that a resumed upload waits for the memory needed for chunking. After that, the blob is
/// stored whole.
const CHUNKING_TIMEOUT: Duration = Duration::from_secs(2);

/// An upload that is being received. If it is dropped between two writes, for example because the
/// client disconnects, this node can continue it. If it is dropped during a write, only its
/// recorded progress in the cluster remains, since it is unknown how much of the block was
/// accepted.
pub struct ActiveUpload {
    resumable: Arc<ResumableUploads>,
    /// Name under which the upload can be resumed. Empty if it cannot be resumed, or if it records
    /// its own progress.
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

/// The progress of an upload, as reported to its client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UploadStatus {
    /// Number of bytes that the client does not have to send again.
    pub committed_bytes: u64,
    pub is_complete: bool,
}

impl Blobs {
    /// Begins an upload, or resumes an interrupted one of the same name at offset `start`. Returns
    /// `None` if the blob is already present or the upload is to be discarded.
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
            demotions: self
                .demotions_of_new(caller, digest.within(caller.keyspace()))
                .await,
        };
        let opening = self.open(caller, target, name, start, span.clone());
        match opening.instrument(span).await {
            // The store accepts an upload while any owner is missing the blob, even though its
            // status is already complete.
            Err(Error::NotResumable(_))
                if self.find_missing(caller, &[digest]).await?.is_empty() =>
            {
                Ok(None)
            }
            opened => opened,
        }
    }

    /// Verifies and stores a small blob that has been received completely. On success it is
    /// durable, unless the upload is to be discarded.
    #[instrument(name = "upload", level = "debug", skip_all, fields(%caller, size = digest.size))]
    pub async fn store_small(
        &self,
        caller: &Caller,
        digest: Digest,
        bytes: Bytes,
    ) -> Result<(), Error> {
        if caller.permit(Permission::Store)? != Permit::Skip && !digest.is_empty_blob() {
            let blob = Verified::check(digest.within(caller.keyspace()), bytes)?;
            let demotions = self.demotions_of_new(caller, blob.digest()).await;
            let digest = put_blob(&*self.store, blob).await?;
            if let Some(demotions) = demotions {
                demotions.add(vec![digest]);
            }
        }
        Ok(())
    }

    /// Begins an upload that cannot be resumed. Returns `None` in the same cases as
    /// [`Self::upload`].
    pub async fn upload_whole(
        &self,
        caller: &Caller,
        digest: Digest,
    ) -> Result<Option<ActiveUpload>, Error> {
        self.upload(caller, digest, "", 0).await
    }

    /// Begins a zstd-compressed upload, for a digest of the uncompressed bytes. Returns `None` in
    /// the same cases as [`Self::upload`].
    ///
    /// The upload cannot be resumed. The protocol has a client continue with a new frame at an
    /// offset in the uncompressed blob, but Bazel has been known to skip that many compressed bytes
    /// instead.
    pub async fn upload_compressed(
        &self,
        caller: &Caller,
        digest: Digest,
        start: u64,
    ) -> Result<Option<ActiveUpload>, Error> {
        self.begin(caller, digest, "", start, true).await
    }

    /// Fails if the cluster has no space for an upload of this size, or too few nodes respond. This
    /// is for clients that wait for approval before sending data, since some uploads would
    /// otherwise detect these problems only with their first bytes.
    pub async fn check_space(&self, caller: &Caller, size: u64) -> Result<(), Error> {
        let probe = Digest {
            size: size.max(1),
            ..Digest::of(b"space probe").within(caller.keyspace())
        };
        let checked = match &self.chunked {
            Some(chunked) => chunked.check_space(probe).await,
            None => self.store.put(probe).await.map(drop),
        };
        Ok(checked?)
    }

    /// Returns the bytes for which an upload that has begun may still lack space. A large blob
    /// reserves its space at the start, unless it is chunked.
    pub fn unreserved_bytes(&self, digest: Digest) -> u64 {
        if self
            .chunked
            .as_ref()
            .is_some_and(|chunked| chunked.should_chunk(digest))
        {
            digest.size
        } else {
            digest.size.min(SMALL_BLOB_BYTES)
        }
    }

    /// Returns the queue on which a blob is to be demoted after its upload, if any.
    async fn demotions_of_new(&self, caller: &Caller, blob: Digest) -> Option<Demotions> {
        let demotions = self.demotions.of(caller)?;
        demotions
            .new_among(&[blob])
            .await
            .pop()
            .map(|_| demotions.clone())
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
        let chunked =
            chunked.filter(|chunked| !name.is_empty() && chunked.records_progress(digest));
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
        let mut upload = if is_recorded {
            active(upload, "", 0, None)
        } else {
            active(
                upload,
                name,
                0,
                chunked.map(|chunked| Prefix::new(chunked, digest, start)),
            )
        };
        if let Some(mut received) = received {
            while let Some(bytes) = received.try_next().await? {
                upload.write_blocks(bytes).await?;
            }
        }
        Ok(Some(upload))
    }

    /// Reads the first `end` bytes of an interrupted upload from its recorded progress in the
    /// cluster.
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

    /// Returns the state of an upload. An upload that another call is receiving right now is
    /// reported as not begun, since it cannot be continued and starting over is always safe.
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
        // Report less than the whole size, which clients would take for a finished upload.
        let last = digest.size.saturating_sub(1);
        // An HTTP proxy may send the next request to any node.
        let is_reachable = !caller.connection().route.is_forwarded;
        let here =
            Some(self.resumable.offset(name)).filter(|offset| is_reachable && *offset <= last);
        Ok(UploadStatus {
            committed_bytes: in_cluster.min(last).max(here.unwrap_or(0)),
            is_complete,
        })
    }
}

/// Begins a chunked upload to replace a resumed unchunked one. Returns `None` if the blob has to be
/// stored whole.
async fn put_resumed(chunked: Option<&Chunked>, digest: Digest) -> Result<Option<Put>, BlobError> {
    let Some(chunked) = chunked.filter(|_| digest.size > MAX_CHUNK_BYTES) else {
        return Ok(None);
    };
    let put = timeout(CHUNKING_TIMEOUT, chunked.put_chunked(digest)).await;
    put.ok().transpose()
}

impl Prefix {
    fn new(chunked: &Chunked, digest: Digest, start: u64) -> Self {
        // A blob that is too small to be chunked can make progress only through its prefix.
        let limit = match start {
            0 => PREFIX_BYTES,
            _ => MAX_CHUNK_BYTES,
        };
        Self {
            chunked: chunked.clone(),
            digest,
            bytes: Vec::new(),
            // Exclude the last byte: the prefix would otherwise be the whole blob, which only a
            // commit may store.
            limit: limit.min(digest.size.saturating_sub(1)) as usize,
        }
    }

    fn extend(&mut self, bytes: &[u8]) {
        let free_bytes = self.limit - self.bytes.len();
        self.bytes
            .extend_from_slice(&bytes[..bytes.len().min(free_bytes)]);
    }
}

impl ActiveUpload {
    /// Returns the number of accepted bytes, counted as the client sent them.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Writes the next bytes, in the form in which the client sent them.
    pub async fn write(&mut self, data: Bytes) -> Result<(), Error> {
        let span = self.span.clone();
        Ok(self.write_blocks(data).instrument(span).await?)
    }

    /// Finishes the upload. On success the blob is durable.
    pub async fn commit(mut self) -> Result<(), Error> {
        self.prefix = None;
        let upload = self.take()?;
        Ok(upload.commit().instrument(self.span.clone()).await?)
    }

    /// Aborts the upload, so that it cannot be resumed.
    pub fn abort(mut self) {
        (self.upload, self.prefix) = (None, None);
    }

    async fn write_blocks(&mut self, mut data: Bytes) -> Result<(), BlobError> {
        while !data.is_empty() {
            let block = data.split_to(data.len().min(STREAM_BUFFER_BYTES));
            let length = block.len() as u64;
            // Take the upload out of `self` during the write, so that a cancelled write does not
            // leave it resumable.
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
        let over = || BlobError::Internal("an upload was used after it had ended".into());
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
