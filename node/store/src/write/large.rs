//! Uploads of large blobs: streamed into a temporary file while they are hashed.
//!
//! Each write is a task on Tokio's threads for blocking work, which hashes as it
//! writes, while the next piece is on its way. Between two writes an upload holds a
//! file and no thread. The tempting thread for each upload would be held while its
//! client is silent, and as one upload needs several nodes, all of a cluster's
//! uploads could wait for each other. An upload that is dropped removes its file.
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
    admission::Admission, blocking::ReadPool, error::closed, files::OpenFileLimit, index::Index,
    layout::FileExtent, lease_state::Source, volume::Volume,
};

/// Writes of large uploads at once. Each takes one of the 512 threads that Tokio
/// has for blocking work, of which reads need some as well; more writes wait.
pub(crate) const CONCURRENT_WRITES: usize = 256;

/// Bytes that are written before another sync begins beside the upload.
const SYNC_BYTES: u64 = 1 << 20;

/// Bytes that may wait for the write under way before the caller has to. The more one write takes,
/// the fewer switches of threads a blob costs.
const WAITING_BYTES: usize = 512 << 10;

/// Admits uploads of large blobs, and limits their open files and concurrent writes.
pub(crate) struct LargeWriter {
    pub(crate) volume: Arc<Volume>,
    pub(crate) index: Arc<Index>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) publisher: Arc<FilePublisher>,
    pub(crate) reads: ReadPool,
    pub(crate) open_files: OpenFileLimit,
    /// Has at most [`CONCURRENT_WRITES`] permits.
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
        self.volume.unless_stalled(self.reads.run(refresh)).await?;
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
    async fn turn(&self) -> Result<OwnedSemaphorePermit, Error> {
        self.volume.check_writable()?;
        let turn = self.writes.clone().acquire_owned();
        let turn = turn.map_err(|_| closed());
        self.volume.unless_stalled(turn).await
    }
}

/// Upload of a large blob.
struct LargeUpload {
    writer: Arc<LargeWriter>,
    digest: Digest,
    gathered: Gathered,
    /// Pieces for the next write.
    waiting: Vec<CheckedFrame>,
    /// The write under way or the last one, which gives the file back. None after
    /// the end.
    written: Option<JoinHandle<Result<FileWriter, Error>>>,
    /// The last sync of a part of the file.
    synced: Option<JoinHandle<Result<(), Error>>>,
    /// Bytes that were received when it began.
    synced_bytes: u64,
}

impl LargeUpload {
    async fn begin(writer: Arc<LargeWriter>, new: NewFile) -> Result<Self, Error> {
        let digest = new.digest;
        let turn = writer.turn().await?;
        let publisher = writer.publisher.clone();
        let begun = spawn_blocking(move || {
            let _turn = turn;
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

    /// Hands the waiting pieces to a thread, as soon as those before them are written.
    async fn begin_write(&mut self) -> Result<(), Error> {
        // The turn first: from the moment in which the file is taken nothing
        // is waited for, so that a caller who gives up drops no file here.
        let turn = self.writer.turn().await?;
        if self.synced.as_ref().is_some_and(JoinHandle::is_finished) {
            self.end_sync().await?;
        }
        let mut writing = self.file().await?;
        self.begin_sync(&writing);
        let pieces = take(&mut self.waiting);
        self.written = Some(spawn_blocking(move || {
            let _turn = turn;
            pieces.iter().try_for_each(|piece| writing.write(piece))?;
            Ok(writing)
        }));
        Ok(())
    }

    /// Waits for the write under way and returns the file.
    async fn file(&mut self) -> Result<FileWriter, Error> {
        let Some(written) = &mut self.written else {
            return Err(Error::Internal("write after the end of an upload".into()));
        };
        let joined = self.writer.volume.unless_stalled(written.map(Ok)).await?;
        self.written = None;
        joined.map_err(|error| self.broken(&error))?
    }

    /// Begins another sync if enough was received, the last one is over, and threads are free.
    fn begin_sync(&mut self, writing: &FileWriter) {
        let received = writing.received();
        if self.synced.is_some() || received - self.synced_bytes < SYNC_BYTES {
            return;
        }
        if let Ok(turn) = self.writer.writes.clone().try_acquire_owned() {
            let sync = writing.sync();
            self.synced_bytes = received;
            self.synced = Some(spawn_blocking(move || {
                let _turn = turn;
                sync()
            }));
        }
    }

    /// Waits for the last sync. Its error is told once: another sync of the file would succeed.
    async fn end_sync(&mut self) -> Result<(), Error> {
        match self.synced.take() {
            Some(synced) => self.join(synced).await,
            None => Ok(()),
        }
    }

    /// Waits for work on a blocking thread.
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
        let bytes: usize = self.waiting.iter().map(|it| it.plain().len()).sum();
        if bytes >= WAITING_BYTES || (is_idle && bytes > 0) {
            self.begin_write().await?;
        }
        Ok(())
    }

    async fn commit(mut self: Box<Self>) -> Result<(), Error> {
        self.waiting.push(self.gathered.take().into());
        let turn = self.writer.turn().await?;
        self.end_sync().await?;
        let mut writing = self.file().await?;
        let pieces = take(&mut self.waiting);
        let committed = spawn_blocking(move || {
            let _turn = turn;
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
                // The removal is a write: on a disk that hangs it holds its thread.
                let turn = writes.acquire_owned().await;
                spawn_blocking(move || drop((writing, turn)));
            });
        }
    }
}
