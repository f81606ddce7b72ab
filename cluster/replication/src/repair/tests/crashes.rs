//! Repair whose process ends at any of its calls to others, and starts again.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::Notify;
use weir_core::{
    Digest, Epoch, Error, Keyspace, NodeId, SlotSet,
    blob::{
        BlobStore, BlobStream, Held, Listing, OfferVerdict, SlotQuery, Summaries, Verified, Version,
    },
    report::Report,
    types::key::ActionKey,
};
use weir_metadata::{
    ResultFilter,
    action_records::{ResultEvent, ResultPage},
};

use super::cluster::{Cluster, id};
use crate::{peer::Peers, testing::FaultyPeers};

/// Peers that fail after a number of calls.
struct CutPeers {
    inner: FaultyPeers,
    left: AtomicU64,
    cut: Arc<Notify>,
}

impl CutPeers {
    async fn step(&self) {
        let less = |left: u64| left.checked_sub(1);
        if self
            .left
            .try_update(Ordering::SeqCst, Ordering::SeqCst, less)
            .is_err()
        {
            self.cut.notify_one();
            std::future::pending::<()>().await;
        }
    }
}

#[async_trait]
impl Peers for CutPeers {
    fn store(&self, node: NodeId, epoch: Epoch) -> Arc<dyn BlobStore> {
        self.inner.store(node, epoch)
    }

    async fn idle(
        &self,
        to: NodeId,
        epoch: Epoch,
        digests: &[Digest],
    ) -> Result<Vec<Option<u32>>, Error> {
        self.inner.idle(to, epoch, digests).await
    }

    async fn newest_result(
        &self,
        to: NodeId,
        epoch: Epoch,
        space: Keyspace,
        action: ActionKey,
    ) -> Result<Option<Verified>, Error> {
        self.inner.newest_result(to, epoch, space, action).await
    }

    async fn find_results(
        &self,
        to: NodeId,
        filter: &ResultFilter,
        after: Option<ActionKey>,
    ) -> Result<ResultPage, Error> {
        self.inner.find_results(to, filter, after).await
    }

    async fn result_events(
        &self,
        to: NodeId,
        action: ActionKey,
    ) -> Result<Vec<ResultEvent>, Error> {
        self.inner.result_events(to, action).await
    }

    async fn report(&self, to: NodeId) -> Result<Report, Error> {
        self.inner.report(to).await
    }

    async fn summaries(
        &self,
        to: NodeId,
        epoch: Epoch,
        slots: &SlotSet,
        known: Option<Version>,
    ) -> Result<Option<Summaries>, Error> {
        self.step().await;
        self.inner.summaries(to, epoch, slots, known).await
    }

    async fn list(&self, to: NodeId, epoch: Epoch, slots: &[SlotQuery]) -> Result<Listing, Error> {
        self.step().await;
        self.inner.list(to, epoch, slots).await
    }

    async fn offer(
        &self,
        to: NodeId,
        epoch: Epoch,
        blobs: &[Held],
    ) -> Result<Vec<OfferVerdict>, Error> {
        self.step().await;
        self.inner.offer(to, epoch, blobs).await
    }

    async fn read(&self, to: NodeId, digest: Digest) -> Result<BlobStream, Error> {
        self.step().await;
        self.inner.read(to, digest).await
    }

    async fn read_batch(
        &self,
        to: NodeId,
        digests: &[Digest],
    ) -> Result<Vec<Result<Bytes, Error>>, Error> {
        self.step().await;
        self.inner.read_batch(to, digests).await
    }

    async fn scrub(&self, to: NodeId) -> Result<(), Error> {
        self.inner.scrub(to).await
    }
}

/// Ends the process after this number of calls. Returns `false` if repair finished earlier.
async fn crash_after(calls: u64, mover: u64) -> bool {
    let mut cluster = Cluster::new(&["a", "b", "c", "d"], 4, 3, 2);
    cluster.write(1, 45).await;
    cluster.settle().await;
    let cut = Arc::<Notify>::default();
    let peers = CutPeers {
        inner: cluster.peers.clone(),
        left: AtomicU64::new(calls),
        cut: Arc::clone(&cut),
    };
    cluster.start_with(mover, Arc::new(peers));
    cluster.drain(2).await;
    cluster.write(4, 5).await;
    let crashed = tokio::select! {
        () = cut.notified() => true,
        () = cluster.settle() => false,
    };
    if crashed {
        cluster.kill(mover);
        cluster.check_readable().await;
        cluster.revive(mover);
        cluster.settle().await;
    }
    assert_eq!(cluster.stores[&id(2)].digests(), []);
    crashed
}

mod long {
    use super::*;

    /// An owner that gains blobs, and the node that drains.
    #[tokio::test(start_paused = true)]
    #[ignore = "long"]
    async fn a_mover_may_end_at_any_step() {
        for mover in [3, 2] {
            let mut calls = 0;
            while crash_after(calls, mover).await {
                calls += 1;
            }
            assert!(calls > 5, "node {mover} was done after {calls} calls");
        }
    }
}
