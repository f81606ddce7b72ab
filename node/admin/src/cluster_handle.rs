//! The agreed state, as every job of an operator reads and changes it.

use std::{sync::Arc, time::Duration};

use tonic::Status;
use weir_core::{ClusterId, NodeId};
use weir_state::{
    ClusterState, Command, Ref, RefKey, Response,
    consensus::{Consensus, cluster_now},
    history::Description,
};

use crate::{attribution, to_status};

/// Longest wait for a cluster that is being founded.
const INIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Cheap to clone.
#[derive(Clone)]
pub(crate) struct ClusterHandle {
    pub(crate) id: ClusterId,
    pub(crate) me: NodeId,
    pub(crate) consensus: Arc<dyn Consensus>,
}

impl ClusterHandle {
    /// The cluster state after a read barrier: as new as this call.
    pub(crate) async fn fresh_state(&self) -> Result<Arc<ClusterState>, Status> {
        let consensus = &self.consensus;
        let mut state = consensus.state();
        // Its first node is added a moment after the cluster is made.
        let founded = state.wait_for(|state| state.cluster.is_some() && !state.members.is_empty());
        let founded = tokio::time::timeout(INIT_TIMEOUT, founded).await;
        let is_founded = matches!(founded, Ok(Ok(_)));
        drop(founded);
        if !is_founded {
            return Err(Status::unavailable(
                "this node knows no cluster yet: it is being initialized, or this node has not \
                 reached the others; try again",
            ));
        }
        let barrier = consensus.barrier().await;
        barrier.map_err(to_status)?;
        let state = state.borrow().clone();
        Ok(state)
    }

    /// Proposes a command through Raft in the caller's name; a rejection is FAILED_PRECONDITION.
    pub(crate) async fn propose(&self, command: Command) -> Result<(), Status> {
        match attribution::propose(&*self.consensus, command).await {
            Ok(Response::Done { .. }) => Ok(()),
            Ok(Response::Refused { reason }) => Err(Status::failed_precondition(reason)),
            Err(error) => Err(to_status(error)),
        }
    }

    /// Proposes a command with its own description for the history, which the cluster must have.
    pub(crate) async fn record(
        &self,
        command: Command,
        description: Description,
    ) -> Result<(), Status> {
        let recorded = Command::Recorded {
            author: attribution::author().unwrap_or_default(),
            at: self.now(),
            description: Some(description),
            command: Box::new(command),
        };
        self.propose(recorded).await
    }

    /// A ref as this node has applied it.
    pub(crate) fn applied(&self, key: &RefKey) -> Result<Option<Ref>, Status> {
        let found = self.consensus.applied_ref(key);
        found.map_err(to_status)
    }

    /// The time by which refs expire and pins end.
    pub(crate) fn now(&self) -> u64 {
        cluster_now(&*self.consensus)
    }
}
