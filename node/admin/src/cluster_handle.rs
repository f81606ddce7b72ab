//! A handle through which all admin operations read and change the agreed state.

use std::{sync::Arc, time::Duration};

use tonic::Status;
use weir_core::{ClusterId, NodeId};
use weir_metadata::{
    ClusterState, Command, Ref, RefKey, Response,
    consensus::{Consensus, cluster_now},
    history::Description,
};

use crate::{attribution, to_status};

/// Time that a request waits for a cluster that is still being initialized.
const INIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Handle to the cluster's agreed state and to Raft on this node. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ClusterHandle {
    pub(crate) id: ClusterId,
    pub(crate) me: NodeId,
    pub(crate) consensus: Arc<dyn Consensus>,
}

impl ClusterHandle {
    /// Returns the cluster state after a read barrier, so that it includes every change committed
    /// before this call.
    pub(crate) async fn fresh_state(&self) -> Result<Arc<ClusterState>, Status> {
        let consensus = &self.consensus;
        let mut state = consensus.state();
        // The first member is added a moment after the cluster is created.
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

    /// Proposes a command through Raft, attributed to the caller. A rejection becomes
    /// FAILED_PRECONDITION.
    pub(crate) async fn propose(&self, command: Command) -> Result<(), Status> {
        match attribution::propose(&*self.consensus, command).await {
            Ok(Response::Done { .. }) => Ok(()),
            Ok(Response::Refused { reason }) => Err(Status::failed_precondition(reason)),
            Err(error) => Err(to_status(error)),
        }
    }

    /// Proposes a command with a custom description for the history.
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

    /// Returns a ref from this node's applied state.
    pub(crate) fn applied(&self, key: &RefKey) -> Result<Option<Ref>, Status> {
        let found = self.consensus.applied_ref(key);
        found.map_err(to_status)
    }

    /// Returns the cluster time in Unix seconds, which determines when refs and pins expire.
    pub(crate) fn now(&self) -> u64 {
        cluster_now(&*self.consensus)
    }
}
