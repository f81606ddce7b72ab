//! Cluster-wide `get` and `get_frames`, which stream one blob from the first node that responds.
//!
//! Candidates are queried one at a time, in read order. If a node makes no progress (see
//! `hedging`), the next is queried concurrently, and the first buffer to arrive wins. A stream that
//! fails or stalls is transparently resumed from another candidate at the current offset. Only the
//! winning buffer is held in memory.
//!
//! - Stragglers: dropped when another node's first buffer arrives.
//! - On failure: the next candidate is tried. The caller only sees an error when no candidate is
//!   left, and NOT_FOUND only when [`absence`] allows it.
//! - On cancellation: dropping the stream cancels all calls in flight.

use std::{collections::VecDeque, ops::Range, pin::pin, sync::Arc};

use futures::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tokio::{sync::Notify, time::Instant};
use weir_core::{Digest, Error, NodeId, blob::ByteRange, progress};
use weir_metadata::placement::view::{Holders, View};

use super::{
    GatewayState,
    candidates::absence,
    epoch_retry::{EpochRetry, newer_epoch},
    hedging::STALL_TIMEOUT,
    read_form::{Piece, Pieces},
    read_order::read_order,
};

/// Number of fallback replicas that are queried concurrently. Most do not have the blob, so
/// querying them one by one would make a miss take one round trip per node.
const CONCURRENT_FALLBACKS: usize = 8;

pub(super) async fn get<P: Piece>(
    gateway: &Arc<GatewayState>,
    digest: Digest,
    range: ByteRange,
) -> Result<Pieces<P>, Error> {
    let view = gateway.ready_view().await;
    if digest.is_empty_blob() || view.is_alone() {
        return P::get(&*gateway.local, digest, range).await;
    }
    let part = range.bytes_of(digest)?;
    let mut reader = Reader::<P>::new(gateway, view, digest, part);
    let first = reader.open().await?;
    let remaining = futures::stream::unfold((reader, first), |(mut reader, ready)| async move {
        match ready {
            Some(buffer) => Some((Ok(buffer), (reader, None))),
            None => {
                let next = reader.next().await?;
                Some((next, (reader, None)))
            }
        }
    });
    Ok(Box::pin(remaining))
}

/// The nodes that have not been queried yet. Owners come first. The others are only computed once
/// the owners are exhausted, because that requires walking the ring.
struct Candidates {
    queue: VecDeque<NodeId>,
    /// All nodes that may hold the blob, computed once the owners are exhausted.
    holders: Option<Holders>,
}

impl Candidates {
    fn of_owners(gateway: &GatewayState, view: &View, digest: Digest) -> Self {
        let owners = Holders {
            owners: view.live_owners(digest).collect(),
            ..Holders::default()
        };
        let distance = |node| gateway.latencies.distance(view, node);
        Self {
            queue: read_order(gateway.me, &owners, distance).into(),
            holders: None,
        }
    }

    fn next(&mut self, gateway: &GatewayState, view: &View, digest: Digest) -> Option<NodeId> {
        if let Some(node) = self.queue.pop_front() {
            return Some(node);
        }
        if self.holders.is_some() {
            return None;
        }
        let holders = view.holders(digest);
        let distance = |node| gateway.latencies.distance(view, node);
        self.queue = read_order(gateway.me, &holders, distance)
            .into_iter()
            .filter(|node| !holders.owners.contains(node))
            .collect();
        self.holders = Some(holders);
        self.queue.pop_front()
    }

    /// Returns the number of candidates to query concurrently.
    fn width(&self) -> usize {
        if self.holders.is_some() {
            CONCURRENT_FALLBACKS
        } else {
            1
        }
    }
}

/// The first buffer of a node's response (`None` for an empty range), and the remaining stream.
type Opened<P> = (Option<P>, Pieces<P>);

type Response<P> = (NodeId, Result<Opened<P>, Error>);

/// A read that continues from another node when one fails.
struct Reader<P> {
    gateway: Arc<GatewayState>,
    view: Arc<View>,
    digest: Digest,
    /// Offset of the next byte to return. The requested range ends at `end`.
    offset: u64,
    end: u64,
    source: Option<(NodeId, Pieces<P>)>,
    candidates: Candidates,
    /// Nodes that responded that they have no intact copy.
    missing_on: Vec<NodeId>,
    failed: Vec<(NodeId, Error)>,
    retry: EpochRetry,
}

impl<P: Piece> Reader<P> {
    fn new(gateway: &Arc<GatewayState>, view: Arc<View>, digest: Digest, part: Range<u64>) -> Self {
        Self {
            candidates: Candidates::of_owners(gateway, &view, digest),
            gateway: Arc::clone(gateway),
            view,
            digest,
            offset: part.start,
            end: part.end,
            source: None,
            missing_on: Vec::new(),
            failed: Vec::new(),
            retry: EpochRetry::default(),
        }
    }

    /// Returns the next buffer, or `None` at the end of the range or after an error.
    async fn next(&mut self) -> Option<Result<P, Error>> {
        if self.offset >= self.end {
            return None;
        }
        let (node, mut stream) = self.source.take()?;
        let Some(next) = progress::timeout(STALL_TIMEOUT, next_of(&mut stream)).await else {
            drop(stream);
            tracing::debug!(%node, digest = ?self.digest, offset = self.offset, "a read has stalled");
            self.gateway.latencies.failed(node);
            // The node may only be busy, so try it again later. This terminates, because each
            // attempt on a node either yields a buffer or is its last.
            self.candidates.queue.push_back(node);
            return self.open().await.transpose();
        };
        let error = match next {
            Ok(buffer) => match buffer.map(|buffer| self.accept(node, buffer)) {
                Some(Ok(buffer)) => {
                    self.source = Some((node, stream));
                    return Some(Ok(buffer));
                }
                Some(Err(error)) => error,
                None => self.cut_short(node),
            },
            Err(error) => error,
        };
        drop(stream);
        tracing::debug!(%node, digest = ?self.digest, offset = self.offset, %error, "read continues from another node");
        self.note(node, error);
        self.open().await.transpose()
    }

    /// Finds a node that can serve the bytes from `offset` onwards, and returns its first buffer.
    async fn open(&mut self) -> Result<Option<P>, Error> {
        let hedge = Notify::new();
        let mut calls: FuturesUnordered<BoxFuture<'_, Response<P>>> = FuturesUnordered::new();
        let mut in_flight: Vec<NodeId> = Vec::new();
        let mut exhausted = false;
        loop {
            while !exhausted && calls.len() < self.candidates.width() {
                let next = self.candidates.next(&self.gateway, &self.view, self.digest);
                let Some(node) = next else {
                    exhausted = true;
                    break;
                };
                in_flight.push(node);
                calls.push(Box::pin(self.open_on(node, &hedge)));
            }
            if calls.is_empty() {
                self.restart_with_newer_view().await?;
                exhausted = false;
                continue;
            }
            tokio::select! {
                Some((node, opened)) = calls.next() => {
                    in_flight.retain(|other| *other != node);
                    match opened.and_then(|opened| self.first_of(node, opened)) {
                        Ok((first, stream)) => {
                            // The other nodes may still be needed if the winner fails.
                            let losers = in_flight.into_iter().rev();
                            losers.for_each(|loser| self.candidates.queue.push_front(loser));
                            self.won(node, stream);
                            return Ok(first);
                        }
                        Err(error) if error.is_about_the_node() => self.note(node, error),
                        Err(error) => return Err(error),
                    }
                }
                () = hedge.notified(), if !exhausted => {
                    let next = self.candidates.next(&self.gateway, &self.view, self.digest);
                    let Some(node) = next else {
                        exhausted = true;
                        continue;
                    };
                    tracing::debug!(%node, digest = ?self.digest, "slow response: trying another node");
                    in_flight.push(node);
                    calls.push(Box::pin(self.open_on(node, &hedge)));
                }
            }
        }
    }

    /// Restarts the search after all candidates have failed, if a node reported a newer epoch and
    /// its view arrives in time. Otherwise returns the read's final error.
    async fn restart_with_newer_view(&mut self) -> Result<(), Error> {
        let epoch = newer_epoch(&self.failed).ok_or_else(|| self.absence())?;
        let newer = self.retry.next_view(&self.gateway.view, epoch).await;
        self.view = newer.ok_or_else(|| self.absence())?;
        self.candidates = Candidates::of_owners(&self.gateway, &self.view, self.digest);
        self.missing_on.clear();
        self.failed.clear();
        Ok(())
    }

    /// Requests the remaining bytes from `node`, and notifies `hedge` if another node should be
    /// queried too.
    fn open_on<'a>(
        &self,
        node: NodeId,
        hedge: &'a Notify,
    ) -> impl Future<Output = Response<P>> + use<'a, P> {
        let delay = self.gateway.latencies.hedge_delay(&self.view, node);
        let gateway = Arc::clone(&self.gateway);
        let store = gateway.store(node, self.view.epoch());
        let digest = self.digest;
        let range = ByteRange {
            offset: self.offset,
            length: self.end - self.offset,
        };
        async move {
            let since = Instant::now();
            let opened = async {
                let mut stream = P::get(&*store, digest, range).await?;
                let first = next_of(&mut stream).await?;
                Ok((first, stream))
            };
            let opened = pin!(gateway.read_from_node(node, opened));
            let opened = gateway
                .hedging
                .watch(delay, opened, || hedge.notify_one())
                .await;
            if opened.is_ok() && node != gateway.me {
                gateway.latencies.observe(node, since.elapsed());
            }
            (node, opened)
        }
    }

    /// Validates the first buffer of a response, which may only be absent for an empty range.
    fn first_of(&mut self, node: NodeId, (first, stream): Opened<P>) -> Result<Opened<P>, Error> {
        match first {
            Some(buffer) => Ok((Some(self.accept(node, buffer)?), stream)),
            None if self.offset >= self.end => Ok((None, stream)),
            None => Err(self.cut_short(node)),
        }
    }

    /// Checks that a buffer lies within the requested range, and advances the offset past it.
    fn accept(&mut self, node: NodeId, buffer: P) -> Result<P, Error> {
        let len = buffer.checked_len().ok_or(Error::Corrupt(self.digest))?;
        let reached = self.offset + len;
        if len == 0 || reached > self.end {
            let what = format!(
                "node {node} returned {len} bytes of {}",
                self.end - self.offset
            );
            return Err(Error::Internal(what));
        }
        self.offset = reached;
        self.gateway.foreground.bump();
        Ok(buffer)
    }

    fn cut_short(&self, node: NodeId) -> Error {
        let cause = format!("its stream ended {} bytes early", self.end - self.offset);
        Error::Unreachable { node, cause }
    }

    /// Records a node's error, for repair and for the final result of the read.
    fn note(&mut self, node: NodeId, error: Error) {
        match error {
            Error::NotFound(_) => self.missing_on.push(node),
            error => {
                if let Error::Corrupt(_) | Error::StaleEpoch { .. } = error {
                    self.missing_on.push(node);
                } else if node != self.gateway.me {
                    self.gateway.latencies.failed(node);
                }
                self.failed.push((node, error));
            }
        }
    }

    /// Makes the stream from `node` the source of the read, and reports owners without an intact
    /// copy to repair.
    fn won(&mut self, node: NodeId, stream: Pieces<P>) {
        for owner in self.missing_on.drain(..) {
            self.gateway.note_missing(owner, self.digest);
        }
        self.source = Some((node, stream));
    }

    fn absence(&mut self) -> Error {
        let failed = std::mem::take(&mut self.failed);
        let quorum = self.view.write_quorum();
        match &self.candidates.holders {
            Some(holders) => absence(self.digest, holders, quorum, failed),
            None => absence(self.digest, &self.view.holders(self.digest), quorum, failed),
        }
    }
}

async fn next_of<P>(stream: &mut Pieces<P>) -> Result<Option<P>, Error> {
    stream.next().await.transpose()
}
