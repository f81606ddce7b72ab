//! Transfers of small blobs: in batches, and in memory until they are stored.

use bytes::Bytes;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use weir_core::{Digest, blob::batches_by_size, task::spawn};

use super::{Source, TransferKey, Transfers, aborted, verify};
use crate::{
    single_flight::{Leader, wait_for},
    sources::SourceError,
};

/// Maximum number of blobs in a batch.
const MAX_BATCH_BLOBS: usize = 2_000;

/// Number of copies of a batch that are in memory: one as received, and one in the calls to the
/// owners.
const BATCH_COPIES: u64 = 2;

/// The state of the transfer of one blob.
#[derive(Default)]
pub(super) struct Progress {
    received: Option<Result<Bytes, SourceError>>,
    stored: Option<Result<(), SourceError>>,
    /// Priority token of the transfer's [`Source`]. Cancelling it stops the transfer from yielding
    /// to clients.
    yield_token: Option<CancellationToken>,
}

type Transfer = watch::Receiver<Progress>;

impl Transfers {
    /// Reads small blobs from a source, without waiting for them to be stored. Returns one result
    /// per digest.
    pub(super) async fn read_small(
        &self,
        source: &Source,
        blobs: &[Digest],
    ) -> Vec<Result<Bytes, SourceError>> {
        let mut transfers = Vec::with_capacity(blobs.len());
        for batch in self.batches(blobs) {
            match self.join_batch(source, batch).await {
                Ok(joined) => transfers.extend(joined.into_iter().map(Ok)),
                Err(error) => transfers.extend(batch.iter().map(|_| Err(error.clone()))),
            }
        }
        let mut results = Vec::with_capacity(blobs.len());
        for (blob, transfer) in blobs.iter().zip(transfers) {
            let received = async {
                let received = wait_for(&mut transfer?, |progress| progress.received.clone()).await;
                // The blob may have been purged in the meantime.
                self.admit_read(source, *blob)?;
                received.ok_or_else(aborted)?
            };
            results.push(received.await);
        }
        results
    }

    /// Copies one batch, as formed by [`Self::batches`], into the cluster.
    pub(super) async fn copy_small(
        &self,
        source: &Source,
        batch: &[Digest],
    ) -> Result<(), SourceError> {
        for mut transfer in self.join_batch(source, batch).await? {
            let stored = wait_for(&mut transfer, |progress| progress.stored.clone()).await;
            stored.ok_or_else(aborted)??;
        }
        Ok(())
    }

    pub(super) fn batches<'a>(&self, blobs: &'a [Digest]) -> Vec<&'a [Digest]> {
        let batches = batches_by_size(blobs, self.batch_bytes()).into_iter();
        batches
            .flat_map(|digests| digests.chunks(MAX_BATCH_BLOBS))
            .collect()
    }

    /// Joins the running transfer of each blob, and starts one transfer for all the others. The
    /// caller rather than the task waits for the memory, so that a cancelled request leaves no task
    /// queued.
    async fn join_batch(
        &self,
        source: &Source,
        batch: &[Digest],
    ) -> Result<Vec<Transfer>, SourceError> {
        let running = batch
            .iter()
            .map(|digest| self.small.join(&source.key(*digest)));
        let running: Vec<_> = running.collect();
        let new = batch
            .iter()
            .zip(&running)
            .filter(|(_, receiver)| receiver.is_none());
        let memory = match new.map(|(blob, _)| blob.size).sum::<u64>() {
            0 => None,
            bytes => Some(self.reserve(bytes * BATCH_COPIES).await?),
        };
        let mut leaders = Vec::new();
        let transfers = batch.iter().zip(running).map(|(blob, running)| {
            let transfer = running.unwrap_or_else(|| {
                let progress = Progress {
                    yield_token: source.yield_token.clone(),
                    ..Progress::default()
                };
                let (transfer, leader) = self.small.join_or_lead(source.key(*blob), progress);
                leaders.extend(leader.map(|leader| (*blob, leader)));
                transfer
            });
            source.expedite(transfer.borrow().yield_token.as_ref());
            transfer
        });
        let transfers = transfers.collect();
        if !leaders.is_empty() {
            let this = self.clone();
            let source = source.clone();
            spawn(async move {
                this.transfer_batch(&source, leaders).await;
                drop(memory);
            });
        }
        Ok(transfers)
    }

    async fn transfer_batch(
        &self,
        source: &Source,
        leaders: Vec<(Digest, Leader<TransferKey, Progress>)>,
    ) {
        let (blobs, leaders): (Vec<_>, Vec<_>) = leaders.into_iter().unzip();
        let read = verify::read_batch(source, blobs).await;
        let mut verified = Vec::new();
        let mut storing = Vec::new();
        for (leader, read) in leaders.into_iter().zip(read) {
            match read {
                Ok(blob) => {
                    leader
                        .send_modify(|progress| progress.received = Some(Ok(blob.bytes().clone())));
                    verified.push(blob);
                    storing.push(leader);
                }
                Err(error) => leader.send_modify(|progress| {
                    progress.received = Some(Err(error.clone()));
                    progress.stored = Some(Err(error));
                }),
            }
        }
        if verified.is_empty() {
            return;
        }
        let stored = self.store.put_batch(verified).await;
        for (leader, stored) in storing.into_iter().zip(stored) {
            leader
                .send_modify(|progress| progress.stored = Some(stored.map_err(SourceError::from)));
        }
    }
}
