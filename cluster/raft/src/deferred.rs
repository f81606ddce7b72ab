//! A [`Consensus`] implementation that is usable while Raft is still starting.
//!
//! The time to open the ref store grows with the number of refs, and reaches minutes if it must be
//! rebuilt after a power failure. Other nodes' requests for blobs do not need it: they are served from
//! the start, using the cached cluster state ([`StateCache`]). Calls that need refs or a majority wait for
//! Raft, with the same timeout as during an election. They then fail with an error that directs the
//! caller to another node.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use tokio::{sync::watch, time::timeout};
use weir_core::{Error, NodeId};
use weir_metadata::{
    ClusterState, Command, Ref, RefKey, Response,
    consensus::{Consensus, Roles},
    freshness::Freshness,
    membership::{CheckIn, Start},
    records::{Record, RecordKey},
};
use weir_proto::cluster::raft_server::RaftServer;

use crate::{
    consensus::RaftConsensus,
    state_machine::StateCache,
    transport::{DeferredService, into_server},
};

/// A `Consensus` handle that can be used before Raft has started on this node.
pub struct DeferredConsensus {
    me: NodeId,
    state_cache: StateCache,
    raft: watch::Sender<Option<Arc<RaftConsensus>>>,
}

impl DeferredConsensus {
    pub(crate) const OPENING: &str = "this node has just started and is still opening its refs";

    /// Creates the handle. Raft must later be started with the same `state_cache`.
    #[must_use]
    pub fn new(me: NodeId, state_cache: StateCache) -> Arc<Self> {
        let raft = watch::Sender::new(None);
        Arc::new(Self {
            me,
            state_cache,
            raft,
        })
    }

    /// Returns the cached state, with which Raft has to be started.
    #[must_use]
    pub fn state_cache(&self) -> StateCache {
        self.state_cache.clone()
    }

    /// Installs the Raft instance after a start or restart, which resumes the waiting calls.
    pub fn started(&self, raft: Arc<RaftConsensus>) {
        self.raft.send_replace(Some(raft));
    }

    /// Returns the reason why this node does not participate in Raft, or `None` if it does.
    #[must_use]
    pub fn trouble(&self) -> Option<String> {
        let raft = self.raft();
        raft.map_or_else(|| Some(Self::OPENING.into()), |raft| raft.trouble())
    }

    /// Returns the Raft instance, or `None` while it is still starting.
    #[must_use]
    pub fn raft(&self) -> Option<Arc<RaftConsensus>> {
        self.raft.borrow().clone()
    }

    /// Returns Raft's gRPC service, to be served on the peer listener.
    pub fn service(self: &Arc<Self>) -> RaftServer<DeferredService> {
        into_server(DeferredService(Arc::clone(self)))
    }

    /// Responds to another node's check-in. Returns `None` while Raft is still starting on this
    /// node.
    #[must_use]
    pub fn answer_check_in(&self, node: NodeId, start: &Start) -> Option<CheckIn> {
        self.raft()?.answer_check_in(node, start)
    }

    async fn wait(&self) -> Result<Arc<RaftConsensus>, Error> {
        if let Some(raft) = self.raft() {
            return Ok(raft);
        }
        let timeout_ms = self.state_cache.state.borrow().settings.ref_patience_ms;
        let mut raft = self.raft.subscribe();
        let started = raft.wait_for(Option::is_some);
        match timeout(Duration::from_millis(timeout_ms.into()), started).await {
            Ok(Ok(raft)) => raft.clone().ok_or_else(|| self.opening()),
            _ => Err(self.opening()),
        }
    }

    fn opening(&self) -> Error {
        let node = self.me;
        let cause = Self::OPENING.to_owned();
        Error::Unreachable { node, cause }
    }
}

#[async_trait]
impl Consensus for DeferredConsensus {
    async fn propose(&self, command: Command) -> Result<Response, Error> {
        self.wait().await?.propose(command).await
    }

    async fn barrier(&self) -> Result<(), Error> {
        self.wait().await?.barrier().await
    }

    async fn opened(&self) -> Result<(), Error> {
        self.wait().await?.opened().await
    }

    fn freshness(&self) -> Freshness {
        let StateCache {
            state,
            confirmation,
            ..
        } = &self.state_cache;
        confirmation.freshness(self.me, &state.borrow())
    }

    fn serve_alone(&self) {
        self.state_cache.confirmation.waive();
    }

    async fn enforced(&self) -> Result<(), Error> {
        self.wait().await?.enforced().await
    }

    async fn compacted(&self) {
        if let Some(raft) = self.raft() {
            raft.compacted().await;
        }
    }

    fn ref_bytes(&self) -> u64 {
        self.raft().map_or(0, |raft| raft.ref_bytes())
    }

    fn applied_ref(&self, key: &RefKey) -> Result<Option<Ref>, Error> {
        let raft = self.raft().ok_or_else(|| self.opening())?;
        raft.applied_ref(key)
    }

    async fn applied_refs(
        &self,
        after: Option<&RefKey>,
        limit: usize,
    ) -> Result<Vec<(RefKey, Ref)>, Error> {
        self.wait().await?.applied_refs(after, limit).await
    }

    fn applied_record(&self, key: &RecordKey) -> Result<Option<Record>, Error> {
        let raft = self.raft().ok_or_else(|| self.opening())?;
        raft.applied_record(key)
    }

    async fn applied_records(
        &self,
        after: Option<&RecordKey>,
        limit: usize,
    ) -> Result<Vec<(RecordKey, Record)>, Error> {
        self.wait().await?.applied_records(after, limit).await
    }

    fn state(&self) -> watch::Receiver<Arc<ClusterState>> {
        self.state_cache.state.subscribe()
    }

    fn roles(&self) -> Roles {
        self.raft().map_or_else(Roles::default, |raft| raft.roles())
    }

    fn now(&self) -> Option<u64> {
        self.raft()?.now()
    }
}

#[cfg(test)]
mod tests {
    use weir_core::{ClusterId, testing::SimDisk};

    use super::*;
    use crate::ref_store::tests::key;

    /// Opening the ref store takes longer than the callers' timeout.
    #[tokio::test(start_paused = true)]
    async fn the_last_known_state_is_there_before_refs_are() {
        let disk = SimDisk::new();
        let state = Arc::new(ClusterState {
            cluster: Some(ClusterId(7)),
            ..ClusterState::default()
        });
        let state_cache = StateCache::load(&disk).unwrap();
        state_cache.publish(&disk, 5, &state);
        state_cache.persist(&disk);
        let early = DeferredConsensus::new(NodeId(1), StateCache::load(&disk).unwrap());
        assert_eq!(early.state().borrow().cluster, Some(ClusterId(7)));
        assert_eq!(early.roles(), Roles::default());
        let errors = [
            early.opened().await.unwrap_err(),
            early.barrier().await.unwrap_err(),
            early.applied_ref(&key(1)).unwrap_err(),
        ];
        for error in errors {
            assert!(error.to_string().contains("still opening"), "{error}");
        }
    }
}
