//! `get` and `get_frames` over the cluster: one blob from the node that answers first.
//!
//! Candidates are asked in read order, one at a time; silence past a node's
//! patience starts the next beside it, and the first buffer wins. A stream that
//! fails or falls silent goes on from another candidate at the offset reached,
//! unseen by the caller. Only the buffer that won is held in memory.
//!
//! - stragglers: dropped when another's first buffer is there.
//! - on failure: the next candidate; the caller sees an error only when no
//!   candidate is left, and NOT_FOUND only when [`absence`] allows it.
//! - on cancel: dropping the stream drops whatever is under way.

use std::{collections::VecDeque, ops::Range, sync::Arc, time::Duration};

use futures::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tokio::time::{Instant, sleep_until, timeout};
use weir_core::{Digest, Error, NodeId, blob::ByteRange};
use weir_state::placement::view::{Holders, View};

use super::{
    GatewayState,
    candidates::absence,
    epoch_retry::{EpochRetry, newer_epoch},
    read_form::{Piece, Pieces},
    read_order::read_order,
};

/// Silence in the middle of a stream after which the read continues from another
/// node, or from the same if no other has the bytes sooner.
const BUFFER_TIMEOUT: Duration = Duration::from_secs(2);

/// Fallback replicas asked at once: most of them lack the blob, and one by one a miss
/// would take as many round trips as there are nodes.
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
    let rest = futures::stream::unfold((reader, first), |(mut reader, ready)| async move {
        match ready {
            Some(buffer) => Some((Ok(buffer), (reader, None))),
            None => {
                let next = reader.next().await?;
                Some((next, (reader, None)))
            }
        }
    });
    Ok(Box::pin(rest))
}

/// Nodes that were not asked yet: owners first, the others only once those are used
/// up, as finding them walks the ring.
struct Candidates {
    queue: VecDeque<NodeId>,
    /// All nodes that may hold the blob, once they were needed.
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

    /// Number of candidates to ask at once.
    fn width(&self) -> usize {
        if self.holders.is_some() {
            CONCURRENT_FALLBACKS
        } else {
            1
        }
    }
}

/// First buffer of a node's answer (none for an empty range) and the rest.
type Opened<P> = (Option<P>, Pieces<P>);

type Response<P> = (NodeId, Result<Opened<P>, Error>);

/// A read that continues from another node when one fails.
struct Reader<P> {
    gateway: Arc<GatewayState>,
    view: Arc<View>,
    digest: Digest,
    /// Offset of the next byte to return, and the end of the range.
    offset: u64,
    end: u64,
    source: Option<(NodeId, Pieces<P>)>,
    candidates: Candidates,
    /// Nodes that answered that they have no good copy.
    lacking: Vec<NodeId>,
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
            lacking: Vec::new(),
            failed: Vec::new(),
            retry: EpochRetry::default(),
        }
    }

    /// Returns the next buffer; `None` at the end or after an error.
    async fn next(&mut self) -> Option<Result<P, Error>> {
        if self.offset >= self.end {
            return None;
        }
        let (node, mut stream) = self.source.take()?;
        let Ok(next) = timeout(BUFFER_TIMEOUT, next_of(&mut stream)).await else {
            drop(stream);
            tracing::debug!(%node, digest = ?self.digest, offset = self.offset, "a read has stalled");
            self.gateway.latencies.failed(node);
            // It may only be busy. This ends: each turn of a node brings a buffer, or is its last.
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

    /// Finds a node that has the bytes from `offset` on, and returns its first
    /// buffer.
    async fn open(&mut self) -> Result<Option<P>, Error> {
        let mut asked: FuturesUnordered<BoxFuture<'static, Response<P>>> = FuturesUnordered::new();
        let mut under_way: Vec<NodeId> = Vec::new();
        let mut hedge_at = Instant::now();
        let mut exhausted = false;
        loop {
            while !exhausted && asked.len() < self.candidates.width() {
                let next = self.candidates.next(&self.gateway, &self.view, self.digest);
                let Some(node) = next else {
                    exhausted = true;
                    break;
                };
                hedge_at = Instant::now() + self.gateway.latencies.patience(&self.view, node);
                under_way.push(node);
                asked.push(Box::pin(self.ask(node)));
            }
            if asked.is_empty() {
                self.restart_with_newer_view().await?;
                exhausted = false;
                continue;
            }
            tokio::select! {
                Some((node, opened)) = asked.next() => {
                    under_way.retain(|other| *other != node);
                    match opened.and_then(|opened| self.first_of(node, opened)) {
                        Ok((first, stream)) => {
                            // The losers may be needed yet, if the winner fails.
                            let losers = under_way.into_iter().rev();
                            losers.for_each(|loser| self.candidates.queue.push_front(loser));
                            self.won(node, stream);
                            return Ok(first);
                        }
                        Err(error) if error.is_about_the_node() => self.note(node, error),
                        Err(error) => return Err(error),
                    }
                }
                () = sleep_until(hedge_at), if !exhausted => {
                    let next = self.candidates.next(&self.gateway, &self.view, self.digest);
                    let Some(node) = next else {
                        exhausted = true;
                        continue;
                    };
                    tracing::debug!(%node, digest = ?self.digest, "slow response: trying another node");
                    hedge_at = Instant::now() + self.gateway.latencies.patience(&self.view, node);
                    under_way.push(node);
                    asked.push(Box::pin(self.ask(node)));
                }
            }
        }
    }

    /// For when no candidate is left. Returns the error of the read unless a node named a newer
    /// epoch, and its view arrives.
    async fn restart_with_newer_view(&mut self) -> Result<(), Error> {
        let epoch = newer_epoch(&self.failed).ok_or_else(|| self.absence())?;
        let newer = self.retry.next_view(&self.gateway.view, epoch).await;
        self.view = newer.ok_or_else(|| self.absence())?;
        self.candidates = Candidates::of_owners(&self.gateway, &self.view, self.digest);
        self.lacking.clear();
        self.failed.clear();
        Ok(())
    }

    fn ask(&self, node: NodeId) -> impl Future<Output = Response<P>> + use<P> {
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
            let opened = gateway.ask_reader(node, opened).await;
            if opened.is_ok() && node != gateway.me {
                gateway.latencies.observe(node, since.elapsed());
            }
            (node, opened)
        }
    }

    /// Accepts the first buffer; only an empty range has none.
    fn first_of(&mut self, node: NodeId, (first, stream): Opened<P>) -> Result<Opened<P>, Error> {
        match first {
            Some(buffer) => Ok((Some(self.accept(node, buffer)?), stream)),
            None if self.offset >= self.end => Ok((None, stream)),
            None => Err(self.cut_short(node)),
        }
    }

    /// Accepts a buffer if it lies within the range that was requested.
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

    /// Records a node's error, for repair and for the final answer.
    fn note(&mut self, node: NodeId, error: Error) {
        match error {
            Error::NotFound(_) => self.lacking.push(node),
            error => {
                if let Error::Corrupt(_) | Error::StaleEpoch { .. } = error {
                    self.lacking.push(node);
                } else if node != self.gateway.me {
                    self.gateway.latencies.failed(node);
                }
                self.failed.push((node, error));
            }
        }
    }

    /// Continues with this node's stream, and reports owners without a good copy to
    /// repair.
    fn won(&mut self, node: NodeId, stream: Pieces<P>) {
        for lacking in self.lacking.drain(..) {
            self.gateway.note_missing(lacking, self.digest);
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
