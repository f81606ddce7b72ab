//! Uploads of large blobs: streamed into a temporary file while they are hashed.
//!
//! Each write is a task on Tokio's blocking threads, which hashes and writes one piece while the
//! next is in transit. Between two writes, an upload holds a file but no thread. The tempting
//! alternative, one thread per upload, would hold the thread while the client is idle. Since one
//! upload needs several nodes, the uploads of a cluster could then deadlock. Dropping an upload
//! removes its file.
//!
//! The file is synced while it grows, [`SYNC_BYTES`] at a time, so that little is left to be
//! written to the disk when the client waits for the end.

use std::{mem::take, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use futures::{FutureExt, TryFutureExt};
use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore},
    task::{JoinError, JoinHandle},
};
use weir_core::{
    Digest, Error,
    blob::{CheckedFrame, Gathered, SMALL_BLOB_BYTES, Upload},
    task::spawn_blocking,
    types::key::BlobKind,
};

use super::file::{FIRST_STEP_BYTES, FilePublisher, FileWriter, NewFile};
use crate::{
    admission::Admission,
    error::closed,
    files::OpenFileLimit,
    index::Index,
    layout::FileExtent,
    lease_state::Source,
    read::pool::{Lane, ReadPool},
    volume::Volume,
};

/// Maximum number of concurrent writes of large uploads. Further writes wait. Each takes one of
/// Tokio's 512 blocking threads, which reads need too.
pub(crate) const CONCURRENT_WRITES: usize = 256;

/// The number of bytes written before another background sync of the upload starts.
const SYNC_BYTES: u64 = 1 << 20;

/// Maximum number of bytes buffered behind the write in progress before the caller has to wait.
/// Larger writes need fewer thread switches per blob.
const WAITING_BYTES: usize = 512 << 10;

/// Admits uploads of large blobs, and limits their open files and concurrent writes.
pub(crate) struct LargeWriter {
    pub(crate) volume: Arc<Volume>,
    pub(crate) index: Arc<Index>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) publisher: Arc<FilePublisher>,
    pub(crate) reads: ReadPool,
    pub(crate) open_files: OpenFileLimit,
    /// Limits the concurrent writes. It has at most [`CONCURRENT_WRITES`] permits.
    pub(crate) writes: Arc<Semaphore>,
}

impl LargeWriter {
    /// Starts the upload of one blob.
    pub(crate) async fn begin(
        self: &Arc<Self>,
        digest: Digest,
        source: Source,
    ) -> Result<Box<dyn Upload>, Error> {
        if digest.space.kind != BlobKind::Cas {
            return Err(Error::Invalid(format!(
                "record {digest} is over {SMALL_BLOB_BYTES} bytes"
            )));
        }
        let Some(extent) = FileExtent::of_upload(digest.size) else {
            return Err(Error::Invalid(format!(
                "blob {digest} is too large for a file"
            )));
        };
        // Even this call blocks on a network mount that hangs.
        let writer = self.clone();
        let refresh = move || writer.volume.refresh_limit(writer.index.checkpoint_len());
        self.volume
            .unless_stalled(self.reads.run(Lane::Small, refresh))
            .await?;
        let len = extent.stored_len();
        if len > self.volume.limit() {
            return Err(self.admission.no_space(len));
        }
        let reserved = len.min(FIRST_STEP_BYTES);
        self.admission.headroom.take_inodes();
        let file = NewFile {
            digest,
            extent,
            reserved,
            _permit: self.open_files.acquire()?,
            reservation: self.admission.admit(reserved, source).await?,
            source,
        };
        Ok(Box::new(LargeUpload::begin(self.clone(), file).await?))
    }

    /// Waits until fewer than [`CONCURRENT_WRITES`] writes are in progress.
    async fn permit(&self) -> Result<OwnedSemaphorePermit, Error> {
        self.volume.check_writable()?;
        let permit = self.writes.clone().acquire_owned();
        let permit = permit.map_err(|_| closed());
        self.volume.unless_stalled(permit).await
    }
}

/// An upload of a large blob that is in progress.
struct LargeUpload {
    writer: Arc<LargeWriter>,
    digest: Digest,
    gathered: Gathered,
    /// The pieces buffered for the next write.
    waiting: Vec<CheckedFrame>,
    /// The current or most recent write task, which returns the file when it finishes. It is `None`
    /// after the upload has ended.
    written: Option<JoinHandle<Result<FileWriter, Error>>>,
    /// The most recent background sync of the partially written file.
    synced: Option<JoinHandle<Result<(), Error>>>,
    /// The number of bytes that had been received when that sync started.
    synced_bytes: u64,
}

impl LargeUpload {
    async fn begin(writer: Arc<LargeWriter>, new: NewFile) -> Result<Self, Error> {
        let digest = new.digest;
        let permit = writer.permit().await?;
        let publisher = writer.publisher.clone();
        let begun = spawn_blocking(move || {
            let _permit = permit;
            FileWriter::begin(publisher, new)
        });
        Ok(Self {
            writer,
            digest,
            gathered: Gathered::new(digest.size),
            waiting: Vec::new(),
            written: Some(begun),
            synced: None,
            synced_bytes: 0,
        })
    }

    /// Passes the buffered pieces to a blocking thread, as soon as the previous write has finished.
    async fn begin_write(&mut self) -> Result<(), Error> {
        // Acquire the permit first. Nothing may be awaited once the file is taken, so that a
        // cancelled caller never drops the file on this thread.
        let permit = self.writer.permit().await?;
        if self.synced.as_ref().is_some_and(JoinHandle::is_finished) {
            self.end_sync().await?;
        }
        let mut writing = self.file().await?;
        self.begin_sync(&writing);
        let pieces = take(&mut self.waiting);
        self.written = Some(spawn_blocking(move || {
            let _permit = permit;
            pieces.iter().try_for_each(|piece| writing.write(piece))?;
            Ok(writing)
        }));
        Ok(())
    }

    /// Waits for the write in progress, and returns the file.
    async fn file(&mut self) -> Result<FileWriter, Error> {
        let Some(written) = &mut self.written else {
            return Err(Error::Internal("write after the end of an upload".into()));
        };
        let joined = self.writer.volume.unless_stalled(written.map(Ok)).await?;
        self.written = None;
        joined.map_err(|error| self.broken(&error))?
    }

    /// Starts another background sync if enough bytes were received, the previous sync has
    /// finished, and a thread is free.
    fn begin_sync(&mut self, writing: &FileWriter) {
        let received = writing.received();
        if self.synced.is_some() || received - self.synced_bytes < SYNC_BYTES {
            return;
        }
        if let Ok(permit) = self.writer.writes.clone().try_acquire_owned() {
            let sync = writing.sync();
            self.synced_bytes = received;
            self.synced = Some(spawn_blocking(move || {
                let _permit = permit;
                sync()
            }));
        }
    }

    /// Waits for the last background sync. Its error must be returned here, because a later sync of
    /// the file would succeed.
    async fn end_sync(&mut self) -> Result<(), Error> {
        match self.synced.take() {
            Some(synced) => self.join(synced).await,
            None => Ok(()),
        }
    }

    /// Waits for a task on a blocking thread, but fails if the volume stalls.
    async fn join(&self, work: JoinHandle<Result<(), Error>>) -> Result<(), Error> {
        let joined = self.writer.volume.unless_stalled(work.map(Ok)).await?;
        joined.map_err(|error| self.broken(&error))?
    }

    fn broken(&self, error: &JoinError) -> Error {
        Error::Internal(format!("upload of {}: {error}", self.digest))
    }
}

#[async_trait]
impl Upload for LargeUpload {
    async fn write(&mut self, piece: Bytes) -> Result<(), Error> {
        self.write_frame(piece.into()).await
    }

    async fn write_frame(&mut self, frame: CheckedFrame) -> Result<(), Error> {
        if frame.is_compressed() {
            let before = self.gathered.skip(frame.plain().len());
            self.waiting.extend(before.map(CheckedFrame::from));
            self.waiting.push(frame);
        } else {
            let pieces = self.gathered.add(frame.into_plain());
            self.waiting.extend(pieces.map(CheckedFrame::from));
        }
        let is_idle = self.written.as_ref().is_none_or(JoinHandle::is_finished);
        let bytes: usize = self.waiting.iter().map(|frame| frame.plain().len()).sum();
        if bytes >= WAITING_BYTES || (is_idle && bytes > 0) {
            self.begin_write().await?;
        }
        Ok(())
    }

    async fn commit(mut self: Box<Self>) -> Result<(), Error> {
        self.waiting.push(self.gathered.take().into());
        let permit = self.writer.permit().await?;
        self.end_sync().await?;
        let mut writing = self.file().await?;
        let pieces = take(&mut self.waiting);
        let committed = spawn_blocking(move || {
            let _permit = permit;
            pieces.iter().try_for_each(|piece| writing.write(piece))?;
            writing.commit()
        });
        self.join(committed).await
    }
}

impl Drop for LargeUpload {
    /// Removes the file on a thread that may block.
    fn drop(&mut self) {
        if let Some(written) = self.written.take()
            && let Ok(runtime) = Handle::try_current()
        {
            let writes = self.writer.writes.clone();
            runtime.spawn(async move {
                let writing = written.await;
                // The removal needs a write permit, because it blocks its thread if the disk hangs.
                let permit = writes.acquire_owned().await;
                spawn_blocking(move || drop((writing, permit)));
            });
        }
    }
}
