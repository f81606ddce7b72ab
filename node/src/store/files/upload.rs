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
    sync::OwnedSemaphorePermit,
    task::{JoinError, JoinHandle, spawn_blocking},
};
use weir_cluster::{
    Digest, Error,
    blob::{Gathered, Upload},
};

use super::writer::{FileWriter, NewFile};
use crate::store::{core::Core, segments::queue};

/// Writes of large uploads at once. Each takes one of the 512 threads that Tokio
/// has for blocking work, of which reads need some as well; more writes wait.
pub(crate) const WRITES_AT_ONCE: usize = 256;

/// Bytes that are written before another sync begins beside the upload.
const SYNC_BYTES: u64 = 1 << 20;

/// Bytes that may wait for the write under way before the caller has to. The more one write takes,
/// the fewer switches of threads a blob costs.
const WAITING_BYTES: usize = 512 << 10;

/// Upload of a large blob.
pub(crate) struct LargeUpload {
    core: Arc<Core>,
    digest: Digest,
    gathered: Gathered,
    /// Pieces for the next write.
    waiting: Vec<Bytes>,
    /// The write under way or the last one, which gives the file back. None after
    /// the end.
    written: Option<JoinHandle<Result<FileWriter, Error>>>,
    /// The last sync of a part of the file.
    synced: Option<JoinHandle<Result<(), Error>>>,
    /// Bytes that were received when it began.
    synced_bytes: u64,
}

impl LargeUpload {
    pub(crate) async fn begin(core: Arc<Core>, new: NewFile) -> Result<Self, Error> {
        let digest = new.digest;
        let turn = turn(&core).await?;
        let creating = core.clone();
        let begun = spawn_blocking(move || {
            let _turn = turn;
            FileWriter::begin(creating, new)
        });
        Ok(Self {
            core,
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
        let turn = turn(&self.core).await?;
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
        let joined = self.core.volume.unless_stalled(written.map(Ok)).await?;
        self.written = None;
        joined.map_err(|error| self.broken(&error))?
    }

    /// Begins another sync if enough was received, the last one is over, and threads are free.
    fn begin_sync(&mut self, writing: &FileWriter) {
        let received = writing.received();
        if self.synced.is_some() || received - self.synced_bytes < SYNC_BYTES {
            return;
        }
        if let Ok(turn) = self.core.writes.clone().try_acquire_owned() {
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
        let joined = self.core.volume.unless_stalled(work.map(Ok)).await?;
        joined.map_err(|error| self.broken(&error))?
    }

    fn broken(&self, error: &JoinError) -> Error {
        Error::Internal(format!("upload of {}: {error}", self.digest))
    }
}

/// Waits until fewer than [`WRITES_AT_ONCE`] writes are under way.
async fn turn(core: &Core) -> Result<OwnedSemaphorePermit, Error> {
    core.volume.check_writable()?;
    let turn = core.writes.clone().acquire_owned();
    let turn = turn.map_err(|_| queue::stopped());
    core.volume.unless_stalled(turn).await
}

#[async_trait]
impl Upload for LargeUpload {
    async fn write(&mut self, chunk: Bytes) -> Result<(), Error> {
        self.waiting.extend(self.gathered.add(chunk));
        let is_idle = self.written.as_ref().is_none_or(JoinHandle::is_finished);
        let bytes: usize = self.waiting.iter().map(Bytes::len).sum();
        if bytes >= WAITING_BYTES || (is_idle && bytes > 0) {
            self.begin_write().await?;
        }
        Ok(())
    }

    async fn commit(mut self: Box<Self>) -> Result<(), Error> {
        self.waiting.push(self.gathered.take());
        let turn = turn(&self.core).await?;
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
            let writes = self.core.writes.clone();
            runtime.spawn(async move {
                let writing = written.await;
                // The removal is a write: on a disk that hangs it holds its thread.
                let turn = writes.acquire_owned().await;
                spawn_blocking(move || drop((writing, turn)));
            });
        }
    }
}
