//! Streamed uploads of one blob, which can be resumed after their client vanished.

use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt;
use tokio::task::yield_now;
use tracing::{Instrument, Span, debug_span, instrument};
use weir_cluster::{
    Digest, Error as BlobError,
    blob::{Put, REPLAY_BYTES, STREAM_BUFFER_BYTES, Upload, Verified, put_blob},
};

use super::{Error, blobs::Blobs, compression::Decoder, resumable_uploads::ResumableUploads};
use crate::{
    access::{Permission, Permit},
    listen::caller::Caller,
};

/// An upload that is being received. If it is dropped between two writes, as when the
/// client vanishes, it becomes resumable. If it is dropped within a write it is lost,
/// since nobody can tell how much of the block was accepted. One without a name is just dropped,
/// and so is a chunked one, whose progress is in the cluster.
pub(crate) struct ActiveUpload {
    resumable: Arc<ResumableUploads>,
    name: String,
    offset: u64,
    upload: Option<Box<dyn Upload>>,
    /// For an upload that comes compressed.
    decoder: Option<Decoder>,
    span: Span,
}

/// The state of an upload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct UploadStatus {
    /// Bytes that need not be sent again.
    pub(crate) committed_bytes: u64,
    pub(crate) is_complete: bool,
}

impl Blobs {
    /// Begins an upload, or resumes an interrupted one of the same name after `start`
    /// bytes; `None` if the blob is present, or not to be kept.
    pub(crate) async fn upload(
        &self,
        caller: &Caller,
        digest: Digest,
        name: &str,
        start: u64,
    ) -> Result<Option<ActiveUpload>, Error> {
        if caller.permit(Permission::Store)? == Permit::Skip {
            return Ok(None);
        }
        let digest = digest.within(caller.keyspace());
        let span = debug_span!("upload", %caller, size = digest.size);
        let opening = self.open(digest, name, start).instrument(span.clone());
        Ok(opening.await?.map(|(upload, name)| ActiveUpload {
            resumable: self.resumable.clone(),
            name: name.to_owned(),
            offset: start,
            upload: Some(upload),
            decoder: None,
            span,
        }))
    }

    /// Verifies and stores a small blob whose bytes are all here; on OK it is durable, or not to
    /// be kept.
    #[instrument(name = "upload", level = "debug", skip_all, fields(%caller, size = digest.size))]
    pub(crate) async fn store_small(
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
    pub(crate) async fn upload_whole(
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
    pub(crate) async fn upload_compressed(
        &self,
        caller: &Caller,
        digest: Digest,
        start: u64,
    ) -> Result<Option<ActiveUpload>, Error> {
        let Some(mut upload) = self.upload(caller, digest, "", start).await? else {
            return Ok(None);
        };
        upload.decoder = Some(Decoder::new(digest)?);
        Ok(Some(upload))
    }

    /// Opens an upload at `start`. Also returns the name under which this node has to keep it if
    /// it is interrupted, which may be empty.
    async fn open<'a>(
        &self,
        digest: Digest,
        name: &'a str,
        start: u64,
    ) -> Result<Option<(Box<dyn Upload>, &'a str)>, Error> {
        if start > 0
            && let Some(upload) = self.resumable.take(name, start)
        {
            return Ok(Some((upload, name)));
        }
        self.resumable.forget(name);
        let Put::Upload(mut upload) = self.store.put(digest).await? else {
            return Ok(None);
        };
        let is_recorded = !name.is_empty() && upload.record_progress(name);
        if start > 0 {
            Box::pin(self.replay(&mut *upload, digest, name, start)).await?;
        }
        Ok(Some((upload, if is_recorded { "" } else { name })))
    }

    /// Writes the first bytes of an interrupted upload again, from the chunks that it stored.
    async fn replay(
        &self,
        upload: &mut dyn Upload,
        digest: Digest,
        name: &str,
        start: u64,
    ) -> Result<(), Error> {
        let prefix = match &self.chunked {
            Some(chunked) => chunked.read_prefix(digest, name, start).await?,
            None => None,
        };
        // Clients then query the status, and retry from there. A load balancer may have sent them
        // to another node since they last did.
        let mut prefix = prefix.ok_or(Error::NotResumable(start))?;
        while let Some(bytes) = prefix.try_next().await? {
            upload.write(bytes).await?;
        }
        Ok(())
    }

    /// The state of an upload. One that another call is receiving right now counts as not
    /// begun, since it cannot be continued; starting over is always right.
    #[instrument(level = "debug", skip_all, fields(%caller, size = digest.size))]
    pub(crate) async fn upload_status(
        &self,
        caller: &Caller,
        digest: Digest,
        name: &str,
    ) -> Result<UploadStatus, Error> {
        let is_skipped = caller.check(Permission::Store)? == Permit::Skip;
        let is_complete = is_skipped || self.find_missing(caller, &[digest]).await?.is_empty();
        let committed_bytes = match (self.resumable.offset(name), &self.chunked) {
            _ if is_complete => digest.size,
            (0, Some(chunked)) => {
                let digest = digest.within(caller.keyspace());
                chunked.progress(digest, name).await?
            }
            (offset, _) => offset,
        };
        Ok(UploadStatus {
            committed_bytes,
            is_complete,
        })
    }
}

impl ActiveUpload {
    /// Bytes of the blob that were accepted.
    pub(crate) fn offset(&self) -> u64 {
        self.offset
    }

    /// `true` while the memory that was taken for the upload is in use: its first bytes are kept
    /// to send them again, and a decoder has its window to the end.
    pub(crate) fn is_buffered(&self) -> bool {
        self.decoder.is_some() || self.offset <= REPLAY_BYTES as u64
    }

    /// Hands over the next bytes, as the client has sent them.
    pub(crate) async fn write(&mut self, data: Bytes) -> Result<(), Error> {
        let span = self.span.clone();
        let writing = async {
            match self.decoder.take() {
                None => self.write_blocks(data).await,
                Some(decoder) => self.decompress(decoder, data).await,
            }
        };
        Ok(writing.instrument(span).await?)
    }

    /// Ends the upload; on OK the blob is durable.
    pub(crate) async fn commit(mut self) -> Result<(), Error> {
        if let Some(decoder) = self.decoder.take() {
            self.write_blocks(decoder.finish()?).await?;
        }
        let upload = self.take()?;
        Ok(upload.commit().instrument(self.span.clone()).await?)
    }

    /// Drops the upload; it cannot be resumed.
    pub(crate) fn give_up(mut self) {
        self.upload = None;
    }

    async fn decompress(&mut self, mut decoder: Decoder, mut data: Bytes) -> Result<(), BlobError> {
        while let Some(piece) = decoder.next(&mut data)? {
            self.write_blocks(piece).await?;
            yield_now().await;
        }
        self.decoder = Some(decoder);
        Ok(())
    }

    async fn write_blocks(&mut self, mut data: Bytes) -> Result<(), BlobError> {
        while !data.is_empty() {
            let block = data.split_to(data.len().min(STREAM_BUFFER_BYTES));
            let length = block.len() as u64;
            // Out of `self` while it is between two states.
            let mut upload = self.take()?;
            upload.write(block).await?;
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
        if let Some(upload) = self.upload.take()
            && self.offset > 0
            && !self.name.is_empty()
        {
            let name = std::mem::take(&mut self.name);
            self.resumable.keep(name, upload, self.offset);
        }
    }
}
