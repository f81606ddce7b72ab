//! Uploads of small blobs, which are buffered in memory and then written with others in one group
//! commit.
//!
//! A replica adopted from another node keeps the age and lease that it had there. A leased one is
//! admitted like any upload. An unleased one evicts only blobs used before it, and only below the
//! high-water mark, so that it is not evicted again immediately. Otherwise it is rejected with
//! [`Error::Exhausted`], and declined from then on (see [`crate::eviction::horizon`]).

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use weir_core::{
    Digest, Error,
    blob::{BufferedStage, CheckedFrame, Upload, VerifiedPieces},
};

use crate::{
    admission::Admission,
    clock::Clock,
    format_guard::FormatGuard,
    index::{Index, Touch},
    layout::{record::NewRecord, upload_len},
    lease_state::Source,
    leases::Leases,
    segments::queue::Queue,
    volume::{Reservation, Volume},
};

/// Admits small blobs and submits them to the appender.
pub(crate) struct SmallWriter {
    pub(crate) volume: Arc<Volume>,
    pub(crate) clock: Arc<Clock>,
    pub(crate) index: Arc<Index>,
    pub(crate) queue: Arc<Queue>,
    pub(crate) leases: Arc<Leases>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) guard: Arc<FormatGuard>,
}

impl SmallWriter {
    /// Starts the upload of one blob.
    pub(crate) async fn begin(
        self: &Arc<Self>,
        digest: Digest,
        source: Source,
    ) -> Result<Box<dyn Upload>, Error> {
        // Space is reserved at commit. If there is none, the client learns that before it sends
        // the bytes.
        drop(
            self.admission
                .admit(upload_len(digest.size), source)
                .await?,
        );
        Ok(Box::new(SmallUpload {
            writer: self.clone(),
            source,
            stage: BufferedStage::new(digest),
        }))
    }

    /// Stores small blobs through the appender, and returns when they are durable.
    pub(crate) async fn append(
        &self,
        blobs: Vec<impl Into<VerifiedPieces>>,
        source: Source,
    ) -> Result<(), Error> {
        self.volume.check_writable()?;
        let permit = self.volume.unless_stalled(self.queue.permit()).await?;
        let blobs: Vec<VerifiedPieces> = blobs.into_iter().map(Into::into).collect();
        let has_frames = blobs.iter().any(|blob| !blob.frames().is_empty());
        let allows_frames = has_frames && self.guard.allows_frames().await;
        let now = self.clock.now();
        let grant = self.index.grant(now);
        let records: Vec<_> = blobs
            .into_iter()
            .filter(|blob| !blob.digest().is_empty_blob())
            .map(|blob| NewRecord::of(blob, allows_frames, source, now, grant))
            .collect();
        if records.is_empty() {
            return Ok(());
        }
        let bytes = records.iter().map(NewRecord::len).sum();
        // A batch is from one client, and so from one instance.
        let namespace = records[0].digest.space.namespace;
        self.admission.admit_to_share(namespace, bytes).await?;
        self.admission
            .admit_blobs(records.len() as u64, source)
            .await?;
        let reservation = self.admission.admit(bytes, source).await?;
        let written = self.queue.put(records, reservation, permit);
        self.volume.unless_stalled(written).await
    }

    /// Stores one small replica, and returns when it is durable.
    async fn adopt(&self, blob: VerifiedPieces, source: Source) -> Result<(), Error> {
        let results = self.adopt_all(vec![(blob, source)]).await;
        results.into_iter().next().unwrap_or(Ok(()))
    }

    /// Stores small replicas. Returns one result for each, in order, when all are durable.
    pub(crate) async fn adopt_all(
        &self,
        blobs: Vec<(impl Into<VerifiedPieces>, Source)>,
    ) -> Vec<Result<(), Error>> {
        let permit = match self.volume.check_writable() {
            Ok(()) => self.volume.unless_stalled(self.queue.permit()).await,
            Err(error) => Err(error),
        };
        let permit = match permit {
            Ok(permit) => permit,
            Err(error) => return vec![Err(error); blobs.len()],
        };
        let now = self.clock.now();
        let grant = self.index.grant(now);
        let mut results = Vec::with_capacity(blobs.len());
        let mut records = Vec::new();
        let mut renewed = Vec::new();
        let mut reservation: Option<Reservation> = None;
        for (blob, source) in blobs {
            let blob: VerifiedPieces = blob.into();
            let digest = blob.digest();
            let here = if digest.is_empty_blob() {
                Touch::Present
            } else {
                self.index.renew(&digest, source, now)
            };
            if here.is_present() {
                renewed.extend(here.renewal());
                results.push(Ok(()));
                continue;
            }
            let allows_frames = !blob.frames().is_empty() && self.guard.allows_frames().await;
            let record = NewRecord::of(blob, allows_frames, source, now, grant);
            let admitted = async {
                self.admission
                    .admit_blobs(records.len() as u64 + 1, source)
                    .await?;
                self.admission.admit(record.len(), source).await
            };
            match admitted.await {
                Ok(more) => {
                    match &mut reservation {
                        Some(reservation) => reservation.merge(more),
                        None => reservation = Some(more),
                    }
                    records.push(record);
                    results.push(Ok(()));
                }
                Err(error) => results.push(Err(error)),
            }
        }
        let mut outcome = self.leases.persist(&renewed).await;
        if let (Ok(()), Some(reservation)) = (&outcome, reservation) {
            // Records do not store retention marks, so write those to the journal.
            let marks: Vec<_> = records.iter().filter_map(NewRecord::mark).collect();
            let written = self.queue.put(records, reservation, permit);
            outcome = self.volume.unless_stalled(written).await;
            if outcome.is_ok() {
                outcome = self.leases.persist(&marks).await;
            }
        }
        if let Err(error) = outcome {
            for result in &mut results {
                if result.is_ok() {
                    *result = Err(error.clone());
                }
            }
        }
        results
    }
}

/// An upload of a small blob that is in progress.
struct SmallUpload {
    writer: Arc<SmallWriter>,
    source: Source,
    stage: BufferedStage,
}

#[async_trait]
impl Upload for SmallUpload {
    async fn write(&mut self, piece: Bytes) -> Result<(), Error> {
        self.stage.update(piece)
    }

    async fn write_frame(&mut self, frame: CheckedFrame) -> Result<(), Error> {
        self.stage.update_frame(frame)
    }

    async fn commit(self: Box<Self>) -> Result<(), Error> {
        let blob = self.stage.finish()?;
        match self.source {
            Source::Put(_) => self.writer.append(vec![blob], self.source).await,
            source => self.writer.adopt(blob, source).await,
        }
    }
}
