//! Uploads of small blobs: gathered in memory, then written with others in one
//! group commit.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use weir_cluster::{
    Digest, Error,
    blob::{BufferedStage, Upload, VerifiedPieces},
};

use super::record::NewRecord;
use crate::store::{core::Core, index::retention::Source};

/// Upload of a small blob.
pub(crate) struct SmallUpload {
    core: Arc<Core>,
    source: Source,
    stage: BufferedStage,
}

impl SmallUpload {
    pub(crate) fn new(core: Arc<Core>, digest: Digest, source: Source) -> Self {
        Self {
            core,
            source,
            stage: BufferedStage::new(digest),
        }
    }
}

#[async_trait]
impl Upload for SmallUpload {
    async fn write(&mut self, chunk: Bytes) -> Result<(), Error> {
        self.stage.update(chunk)
    }

    async fn commit(self: Box<Self>) -> Result<(), Error> {
        let blob = self.stage.finish()?;
        match self.source {
            Source::Put => self.core.append(vec![blob]).await,
            source => self.core.adopt(blob, source).await,
        }
    }
}

impl Core {
    /// Stores small blobs through the appender; returns when they are durable.
    pub(crate) async fn append(&self, blobs: Vec<impl Into<VerifiedPieces>>) -> Result<(), Error> {
        self.volume.check_writable()?;
        let permit = self.volume.unless_stalled(self.queue.permit()).await?;
        let now = self.clock.now();
        let grant = self.index.grant(now);
        let records: Vec<_> = blobs
            .into_iter()
            .map(Into::<VerifiedPieces>::into)
            .filter(|blob| !blob.digest().is_empty_blob())
            .map(|blob| NewRecord::of(blob, Source::Put, now, grant))
            .collect();
        if records.is_empty() {
            return Ok(());
        }
        let bytes = records.iter().map(NewRecord::len).sum();
        // A batch is from one client, and so from one instance.
        let namespace = records[0].digest.space.namespace;
        self.admit_to_share(namespace, bytes).await?;
        let reservation = self.admit(bytes, Source::Put).await?;
        let written = self.queue.put(records, reservation, permit);
        self.volume.unless_stalled(written).await
    }
}
