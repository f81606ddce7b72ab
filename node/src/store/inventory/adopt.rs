//! Replicas adopted from other nodes, with the age and lease that they had there.
//!
//! One that is leased is admitted like any upload. One that is not must not evict
//! blobs used later than it: space is freed for it only by blobs used earlier, and
//! only below the high-water mark, so that it is not evicted again at once. Where
//! that cannot be, it is refused with [`Error::Exhausted`], and from then on
//! declined (see `eviction::horizon`).

use std::sync::Arc;

use weir_cluster::{
    Digest, Error,
    blob::{Held, Put, SMALL_BLOB_BYTES, VerifiedPieces},
};

use crate::store::{
    core::Core,
    eviction::horizon::FillLevel,
    files,
    index::{Touch, retention::Source},
    segments::record::{NewRecord, record_len},
    volume::Reservation,
};

impl Core {
    /// Stores one small replica; returns when it is durable.
    pub(crate) async fn adopt(&self, blob: VerifiedPieces, source: Source) -> Result<(), Error> {
        let answers = self.adopt_all(vec![(blob, source)]).await;
        answers.into_iter().next().unwrap_or(Ok(()))
    }

    /// Stores small replicas; one answer for each, in order, when all are durable.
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
        let mut answers = Vec::with_capacity(blobs.len());
        let (mut records, mut renewed) = (Vec::new(), Vec::new());
        let mut reservation: Option<Reservation> = None;
        for (blob, source) in blobs {
            let blob = blob.into();
            let digest = blob.digest();
            let here = match digest.is_empty_blob() {
                true => Touch::Present,
                false => self.index.renew(&digest, source, now),
            };
            if here.is_present() {
                renewed.extend(here.renewal());
                answers.push(Ok(()));
                continue;
            }
            let record = NewRecord::of(blob, source, now, grant);
            match self.admit(record.len(), source).await {
                Ok(more) => {
                    match &mut reservation {
                        Some(reservation) => reservation.merge(more),
                        None => reservation = Some(more),
                    }
                    records.push(record);
                    answers.push(Ok(()));
                }
                Err(error) => answers.push(Err(error)),
            }
        }
        let mut outcome = self.persist_leases(&renewed).await;
        if let (Ok(()), Some(reservation)) = (&outcome, reservation) {
            // A record has no mark of a retention pass.
            let marks: Vec<_> = records.iter().filter_map(NewRecord::mark).collect();
            let written = self.queue.put(records, reservation, permit);
            outcome = self.volume.unless_stalled(written).await;
            if outcome.is_ok() {
                outcome = self.persist_leases(&marks).await;
            }
        }
        if let Err(error) = outcome {
            for answer in &mut answers {
                if answer.is_ok() {
                    *answer = Err(error.clone());
                }
            }
        }
        answers
    }

    /// `true` if the replica is purged or would be evicted again: see
    /// [`weir_cluster::blob::Inventory::declines`].
    pub(crate) fn declines(&self, blob: &Held) -> bool {
        if self.purged.contains(&blob.digest) {
            return true;
        }
        let now = self.clock.now();
        let is_kept = self.index.moment(now).keeps(blob.pass);
        if blob.lease_seconds > 0 || is_kept || blob.digest.is_empty_blob() {
            return false;
        }
        let fill = FillLevel {
            used: self.volume.used(),
            high_water: self.volume.high_water(),
        };
        if self.is_over_share(blob.digest.space.namespace) {
            return true;
        }
        let last_use = now.saturating_sub(blob.idle_seconds);
        self.horizon
            .declines(last_use, bytes_on_disk(&blob.digest), fill)
    }
}

impl super::LocalStore {
    /// Begins the transfer of a replica, unless it is stored already.
    pub(crate) async fn begin_adoption(&self, blob: &Held) -> Result<Put, Error> {
        let core: &Arc<Core> = &self.core;
        let now = core.clock.now();
        let source = Source::adopted(blob, now);
        if blob.digest.is_empty_blob() {
            return Ok(Put::Present);
        }
        let here = core.index.renew(&blob.digest, source, now);
        if here.is_present() {
            core.persist_leases(here.renewal().as_slice()).await?;
            return Ok(Put::Present);
        }
        self.begin(blob.digest, source).await
    }
}

/// Size of a blob on disk, in bytes.
fn bytes_on_disk(digest: &Digest) -> u64 {
    if digest.size <= SMALL_BLOB_BYTES {
        record_len(digest.size as u32)
    } else {
        files::file_len(digest.size).unwrap_or(u64::MAX)
    }
}
