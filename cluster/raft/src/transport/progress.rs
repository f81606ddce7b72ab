//! The call with which a node finds out how far another has got, and which nodes that one reaches.

use std::time::Duration;

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use weir_core::{Error, NodeId};

use super::{Network, Service};
use crate::{confirmation::GrantAges, state_machine::Checkpoint};

/// Maximum time that a node waits to apply the entry that it is asked about.
const APPLY_WAIT: Duration = Duration::from_millis(300);

/// The deadline of a request that causes no further call. Each level of further calls adds as much.
const STEP_DEADLINE: Duration = Duration::from_millis(700);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum ProgressRequest {
    /// Asks for the checkpoint of the entry with this index.
    Applied(u64),
    /// Asks the leader when it last gave each node a read index.
    Grants,
    /// Asks whether the node can call the sender.
    CallBack,
    /// Asks with which of these nodes the node can exchange calls in both directions.
    Links(Vec<NodeId>),
}

/// The response to a [`ProgressRequest`], in which only the requested field is set.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// The retained checkpoint that is nearest to the requested one.
    pub(crate) checkpoint: Option<Checkpoint>,
    pub(crate) grants: Option<GrantAges>,
    pub(crate) reached: Vec<NodeId>,
}

impl Network {
    /// Fails with [`Error::Unsupported`] if the node runs release 1.4.0.
    pub(crate) async fn progress(
        &self,
        of: NodeId,
        request: &ProgressRequest,
    ) -> Result<Progress, Error> {
        let steps = match request {
            ProgressRequest::Applied(_) | ProgressRequest::Grants => 1,
            ProgressRequest::CallBack => 2,
            ProgressRequest::Links(_) => 3,
        };
        let send = async |mut peer: super::network::Client, message| peer.progress(message).await;
        self.call(of.0, "", steps * STEP_DEADLINE, request, send)
            .await
    }

    /// Returns those of `nodes` with which this node can exchange calls in both directions.
    pub(crate) async fn linked(&self, nodes: Vec<NodeId>) -> Vec<NodeId> {
        let probes = nodes.into_iter().map(async |node| {
            match self.progress(node, &ProgressRequest::CallBack).await {
                Ok(progress) => progress.reached.first().and(Some(node)),
                Err(error) => matches!(error, Error::Unsupported(_)).then_some(node),
            }
        });
        join_all(probes).await.into_iter().flatten().collect()
    }
}

impl Service {
    pub(super) async fn describe_progress(
        &self,
        sender: Option<NodeId>,
        request: ProgressRequest,
    ) -> Progress {
        let mut progress = Progress::default();
        match request {
            ProgressRequest::Applied(index) => {
                let _ = timeout(APPLY_WAIT, self.machine.wait_applied(index)).await;
                progress.checkpoint = self.machine.checkpoint_near(index);
            }
            ProgressRequest::Grants => progress.grants = self.grants.ages(&self.raft),
            ProgressRequest::CallBack => {
                if let Some(sender) = sender
                    && let Ok(_) = self
                        .network
                        .progress(sender, &ProgressRequest::Applied(0))
                        .await
                {
                    progress.reached.push(sender);
                }
            }
            ProgressRequest::Links(mut nodes) => {
                nodes.retain(|node| self.state.borrow().members.contains_key(node));
                progress.reached = self.network.linked(nodes).await;
            }
        }
        progress
    }
}
