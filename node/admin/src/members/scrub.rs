//! Scrubs that an operator starts.

use futures::future::join_all;
use tokio::time::timeout;
use tonic::Status;
use weir_core::NodeId;
use weir_monitor::member_reports::REPORT_TIMEOUT;

use super::{Members, find};

impl Members {
    /// Starts a scrub on one node, or on all if `named` is empty.
    pub(crate) async fn scrub(&self, named: &str) -> Result<String, Status> {
        let state = self.cluster.fresh_state().await?;
        let nodes: Vec<NodeId> = if named.is_empty() {
            state.members.keys().copied().collect()
        } else {
            vec![find(&state, named)?]
        };
        let requests = nodes.iter().map(|id| self.begin_scrub(*id));
        let outcomes = join_all(requests).await;
        let mut begun = Vec::new();
        let mut failed = Vec::new();
        for (id, outcome) in nodes.iter().zip(outcomes) {
            let name = state.members[id].name.clone();
            match outcome {
                Ok(()) => begun.push(name),
                Err(reason) => failed.push(format!("{name}: {reason}")),
            }
        }
        begun.sort_unstable();
        failed.sort_unstable();
        let failed = failed.join("; ");
        match (&begun[..], &*failed) {
            ([], reason) => Err(Status::unavailable(format!(
                "cannot start a scrub on any node: {reason}"
            ))),
            (names, "") => Ok(format!("started a scrub on {}", names.join(", "))),
            (names, reason) => {
                let names = names.join(", ");
                Ok(format!("started a scrub on {names}; failed on {reason}"))
            }
        }
    }

    async fn begin_scrub(&self, id: NodeId) -> Result<(), String> {
        if id == self.cluster.me {
            (self.start_scrub)();
            return Ok(());
        }
        match timeout(REPORT_TIMEOUT, self.poller.peers.scrub(id)).await {
            Ok(begun) => begun.map_err(|error| error.to_string()),
            Err(_) => Err("it does not respond".into()),
        }
    }
}
