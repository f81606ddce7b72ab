//! Requests retention passes until one has checked the pinned refs after the loss of a volume.
//!
//! The cluster schedules the first such pass itself. That pass does not count if it misses a
//! member, such as one that is joining, and the cluster stays degraded until another has ended.

use std::{sync::Arc, time::Duration};

use tokio::time::{sleep, timeout};
use weir_core::{Error, NodeId, background::Task};
use weir_metadata::{Command, consensus::Consensus};

/// The pause between two requests doubles from the first value to the second. Without it, a node
/// that the leader cannot reach would keep passes running all the time.
const MIN_PAUSE: Duration = Duration::from_secs(2);
const MAX_PAUSE: Duration = Duration::from_secs(600);

/// Runs until the node stops.
pub(super) async fn request_passes(me: NodeId, consensus: Arc<dyn Consensus>, task: Task) {
    let mut states = consensus.state();
    let mut pause = MIN_PAUSE;
    loop {
        let needed = states.wait_for(|state| state.needs_pin_check_from(me));
        if needed.await.is_err() {
            return;
        }
        if let Err(error) = task.run(request(me, &*consensus)).await {
            tracing::debug!(%error, "cannot request a retention pass; will retry");
            sleep(MIN_PAUSE).await;
            continue;
        }
        let checked = states.wait_for(|state| !state.retention.damaged.is_unchecked);
        pause = match timeout(pause, checked).await {
            Ok(_) => MIN_PAUSE,
            Err(_) => MAX_PAUSE.min(2 * pause),
        };
    }
}

async fn request(me: NodeId, consensus: &dyn Consensus) -> Result<(), Error> {
    // A request restarts a running pass, so it must not be based on an outdated state.
    consensus.barrier().await?;
    if consensus.state().borrow().needs_pin_check_from(me) {
        tracing::info!("the pinned refs are still unchecked: requesting a retention pass");
        consensus.propose(Command::RequestPass).await?;
    }
    Ok(())
}

#[cfg(test)]
pub(super) mod tests {
    use weir_core::Digest;
    use weir_metadata::testing::commands::{pin_refs, set_refs};
    use weir_metadata::{
        Pin, RefKey, RefKind, RefValue, Response, Settings,
        testing::{MemoryConsensus, member},
    };

    use super::*;

    async fn apply(consensus: &MemoryConsensus, command: Command) -> u64 {
        match consensus.propose(command).await.unwrap() {
            Response::Done { revision } => revision,
            Response::Refused { reason } => panic!("{reason}"),
        }
    }

    /// Creates a cluster of three nodes with a pinned ref.
    pub(crate) async fn cluster_with_pin() -> Arc<MemoryConsensus> {
        let members = (1..=3).map(|id| (NodeId(id), member(id))).collect();
        let consensus = Arc::new(MemoryConsensus::founded(Settings::default(), members).unwrap());
        let key = RefKey::new(RefKind::Blob, "main", "release", vec![]);
        let value = RefValue {
            digest: Digest::of(b"release"),
            manifest: None,
            index_only: false,
            expire_at: None,
            pushed_at: 0,
            pushed_by: String::new(),
        };
        let keys = vec![key.clone()];
        let revision = apply(&consensus, set_refs(keys, value)).await;
        let pin = Some(Pin {
            until: None,
            note: String::new(),
        });
        let refs = vec![(key, revision)];
        apply(&consensus, pin_refs(refs, pin)).await;
        consensus
    }

    /// Nodes 1 and 2 have taken over from a lost node, and node 2 runs the task.
    async fn cluster_with_unchecked_pin() -> Arc<MemoryConsensus> {
        let consensus = cluster_with_pin().await;
        let id = NodeId(3);
        let force = true;
        apply(&consensus, Command::Remove { id, force }).await;
        let epoch = consensus.state().borrow().epochs.last().unwrap().epoch;
        for id in [NodeId(1), NodeId(2)] {
            apply(&consensus, Command::HandedOff { id, epoch }).await;
        }
        let task = Task::new("pin-check");
        tokio::spawn(request_passes(NodeId(2), consensus.clone(), task));
        consensus
    }

    /// Ends a pass that has reached these nodes, if one is pending. Returns `true` if it was.
    pub(crate) async fn end_pass(consensus: &MemoryConsensus, nodes: &[u64]) -> bool {
        let retention = consensus.state().borrow().retention.clone();
        if retention.is_pass_pending() {
            let end = Command::EndPass {
                pass: retention.next_pass(),
                changed: retention.changed,
                nodes: nodes.iter().copied().map(NodeId).collect(),
                usage: <_>::default(),
            };
            apply(consensus, end).await;
        }
        retention.is_pass_pending()
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_the_check_has_missed_requests_another_once_it_has_a_quorum() {
        let consensus = cluster_with_unchecked_pin().await;
        assert!(end_pass(&consensus, &[1]).await);
        consensus.set_quorum(false);
        sleep(MAX_PAUSE).await;
        consensus.set_quorum(true);
        sleep(2 * MIN_PAUSE).await;
        assert!(end_pass(&consensus, &[1, 2]).await);
        assert!(!consensus.state().borrow().retention.damaged.is_unchecked);
        sleep(2 * MAX_PAUSE).await;
        assert!(!end_pass(&consensus, &[1, 2]).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_no_pass_reaches_requests_them_ever_more_rarely() {
        let consensus = cluster_with_unchecked_pin().await;
        let mut passes_by_hour = [0, 0];
        for second in 0..7_200 {
            passes_by_hour[second / 3_600] += u32::from(end_pass(&consensus, &[1]).await);
            sleep(Duration::from_secs(1)).await;
        }
        assert_eq!(passes_by_hour, [15, 6]);
    }
}
