//! Fetches missing copies from the members that have them.
//!
//! Workers take transfers from one queue: [`BATCH_WORKERS`] for messages of small blobs, and
//! [`STREAM_WORKERS`] for large blobs. All bytes are verified here, whichever node sent them, and
//! compressed frames are stored unchanged. Memory use is at most one message per worker.
//!
//! - A source that fails gets no further request in this run. Each of its blobs is requested from
//!   that blob's next source.
//! - A blob that no source delivers is left to the next round.
//! - So is a large blob that does not fit into the store, and every blob of at least its size.
//! - Any other error of the local store ends the run, since every further blob would fail too.
//! - Dropping the future cancels the transfers in progress. Blobs that are already stored stay.

use std::collections::{BTreeSet, VecDeque};

use futures::{TryStreamExt, future::join_all};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use weir_core::{
    Error, NodeId,
    blob::{
        CheckedFrame, CopyError, Frame, Held, Inventory, Put, SMALL_BLOB_BYTES, Verified,
        copy_frames,
    },
    blocking,
};

use super::{
    plan::{Transfer, Wanted, transfers},
    progress::Progress,
    throttle::Throttle,
};
use crate::peer::Peers;

/// Maximum number of messages of small blobs that are fetched concurrently.
pub(super) const BATCH_WORKERS: usize = 4;
/// Maximum number of large blobs that are fetched concurrently.
const STREAM_WORKERS: usize = 2;

/// Result of a run.
#[derive(Default)]
pub(super) struct Outcome {
    pub(super) adopted: Vec<Held>,
    pub(super) failed_sources: BTreeSet<NodeId>,
    /// The error of the local store that ended the run.
    pub(super) store_error: Option<Error>,
    /// Size of the last large blob with a lease or a retention mark that did not fit, and the
    /// store's error.
    pub(super) no_space: Option<(u64, Error)>,
}

/// One run of fetches, shared by its workers.
pub(super) struct Fetcher<'a> {
    pub(super) local: &'a dyn Inventory,
    pub(super) peers: &'a dyn Peers,
    pub(super) throttle: &'a Throttle,
    pub(super) progress: &'a Progress,
    // Blocking mutexes: held for queue operations, never across an await.
    queue: Mutex<Queue>,
    outcome: Mutex<Outcome>,
}

#[derive(Default)]
struct Queue {
    batches: VecDeque<Transfer>,
    streams: VecDeque<Transfer>,
    failed: BTreeSet<NodeId>,
}

impl Queue {
    fn add(&mut self, mut wanted: Vec<Wanted>) {
        for wanted in &mut wanted {
            wanted.sources.retain(|node| !self.failed.contains(node));
        }
        for transfer in transfers(wanted) {
            if transfer.is_stream() {
                self.streams.push_back(transfer)
            } else {
                self.batches.push_back(transfer)
            }
        }
    }
}

impl<'a> Fetcher<'a> {
    pub(super) fn new(
        local: &'a dyn Inventory,
        peers: &'a dyn Peers,
        throttle: &'a Throttle,
        progress: &'a Progress,
    ) -> Self {
        Self {
            local,
            peers,
            throttle,
            progress,
            queue: Mutex::default(),
            outcome: Mutex::default(),
        }
    }

    pub(super) async fn run(self, wanted: Vec<Wanted>) -> Outcome {
        self.queue().add(wanted);
        let streams = (0..STREAM_WORKERS).map(|_| self.work(true));
        let batches = (0..BATCH_WORKERS).map(|_| self.work(false));
        join_all(streams.chain(batches)).await;
        Outcome {
            failed_sources: self.queue.into_inner().failed,
            ..self.outcome.into_inner()
        }
    }

    async fn work(&self, streams: bool) {
        while let Some(transfer) = self.next(streams) {
            self.progress.fetching_started(self.throttle.rate());
            let mut since = Instant::now();
            let bytes = match (streams, transfer.blobs.first()) {
                (true, Some(only)) => {
                    self.stream(transfer.from, only.clone(), &mut since).await;
                    0
                }
                _ => self.batch(transfer).await,
            };
            self.throttle.pause(bytes, since.elapsed()).await;
        }
    }

    fn next(&self, streams: bool) -> Option<Transfer> {
        if self.outcome().store_error.is_some() {
            return None;
        }
        loop {
            let mut queue = self.queue();
            let transfer = if streams {
                queue.streams.pop_front()
            } else {
                queue.batches.pop_front()
            }?;
            if !queue.failed.contains(&transfer.from) {
                return Some(transfer);
            }
            queue.add(transfer.blobs);
        }
    }

    /// Fetches small blobs, and returns the number of bytes.
    async fn batch(&self, transfer: Transfer) -> u64 {
        let Transfer { from, blobs } = transfer;
        let digests: Vec<_> = blobs.iter().map(|wanted| wanted.blob.digest).collect();
        let responses = match self.peers.read_frames_batch(from, &digests).await {
            Ok(responses) => responses,
            Err(error) => {
                self.source_failed(from, &error, blobs);
                return 0;
            }
        };
        let (good, bad) = verify(blobs, responses).await;
        for (wanted, error) in bad {
            self.blob_failed(from, &error, wanted);
        }
        let taken: Vec<Held> = good.iter().map(|(_, blob)| *blob).collect();
        let bytes = taken.iter().map(|blob| blob.digest.size).sum();
        for (blob, result) in taken.into_iter().zip(self.local.adopt_batch(good).await) {
            match result {
                Ok(()) => self.adopted(blob),
                Err(error) => self.store_failed(blob, error),
            }
        }
        bytes
    }

    /// Fetches one large blob, with a pause after each buffer. `since` is the end of the last
    /// pause.
    async fn stream(&self, from: NodeId, wanted: Wanted, since: &mut Instant) {
        let too_large = self.outcome().no_space.as_ref().map(|(size, _)| *size);
        if too_large.is_some_and(|size| wanted.blob.digest.size >= size) {
            return;
        }
        let upload = match self.local.adopt(wanted.blob).await {
            Ok(Put::Upload(upload)) => upload,
            Ok(Put::Present) => {
                self.adopted(wanted.blob);
                return;
            }
            Err(error) => {
                self.store_failed(wanted.blob, error);
                return;
            }
        };
        let source = match self.peers.read_frames(from, wanted.blob.digest).await {
            Ok(source) => source,
            Err(error) => {
                self.blob_failed(from, &error, wanted);
                return;
            }
        };
        let digest = wanted.blob.digest;
        let source = self.throttle.pace(source, since);
        let source = source.and_then(|frame| CheckedFrame::receive(frame, digest));
        match copy_frames(source, upload).await {
            Ok(()) => self.adopted(wanted.blob),
            Err(CopyError::Read(error) | CopyError::Write(error @ Error::Mismatch { .. })) => {
                self.blob_failed(from, &error, wanted);
            }
            Err(CopyError::Write(error)) => self.store_failed(wanted.blob, error),
        }
    }

    fn adopted(&self, blob: Held) {
        self.outcome().adopted.push(blob);
        self.progress.fetched(1, blob.digest.size);
    }

    fn blob_failed(&self, from: NodeId, error: &Error, mut wanted: Wanted) {
        let digest = wanted.blob.digest;
        tracing::debug!(%from, %digest, %error, "cannot fetch a copy from this node");
        if let Error::Unreachable { .. } = error {
            return self.source_failed(from, error, vec![wanted]);
        }
        wanted.sources.retain(|node| *node != from);
        self.queue().add(vec![wanted]);
    }

    fn source_failed(&self, from: NodeId, error: &Error, blobs: Vec<Wanted>) {
        tracing::debug!(%from, blobs = blobs.len(), %error, "a source failed; fetching its copies from other nodes");
        let mut queue = self.queue();
        queue.failed.insert(from);
        queue.add(blobs);
    }

    /// Records an error of the local store. If a full store rejects a blob without a lease or a
    /// retention mark, that is not a failure: from then on the store declines blobs of that age.
    fn store_failed(&self, blob: Held, error: Error) {
        match error {
            Error::Exhausted(_) if blob.lease_seconds == 0 && blob.pass == 0 => {
                tracing::debug!(digest = %blob.digest, %error, "no space for a blob without a lease");
            }
            Error::Exhausted(_) if blob.digest.size > SMALL_BLOB_BYTES => {
                self.outcome().no_space = Some((blob.digest.size, error));
            }
            error => drop(self.outcome().store_error.get_or_insert(error)),
        }
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock()
    }

    fn outcome(&self) -> MutexGuard<'_, Outcome> {
        self.outcome.lock()
    }
}

type Checked = (Vec<(Verified, Held)>, Vec<(Wanted, Error)>);

/// Verifies the hashes on a blocking thread, so that requests are not delayed.
async fn verify(blobs: Vec<Wanted>, responses: Vec<Result<Vec<Frame>, Error>>) -> Checked {
    let hashing = blocking::run(move || {
        let mut good = Vec::with_capacity(blobs.len());
        let mut bad = Vec::new();
        let read = blobs.iter().zip(responses);
        let read = read.map(|(wanted, frames)| Ok((wanted.blob.digest, frames?)));
        let checked = Verified::check_all_frames(&Vec::from_iter(read));
        for (wanted, checked) in blobs.into_iter().zip(checked) {
            match checked {
                Ok(verified) => good.push((verified, wanted.blob)),
                Err(error) => bad.push((wanted, error)),
            }
        }
        (good, bad)
    });
    // Fails only while the runtime shuts down.
    hashing.await.unwrap_or_default()
}
