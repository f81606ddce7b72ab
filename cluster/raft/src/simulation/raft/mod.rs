//! Tests of Raft in whole clusters. These are scripts with a known outcome, unlike the other runs,
//! whose faults depend on the seed.
//!
//! They cover the guarantees P3 (an acknowledged change is visible through every node), P4 (calls
//! wait for an election to finish) and P9 (nodes can join and leave; a node that was removed, or is
//! an older copy of itself, does not vote).

mod calls;
mod histories;
mod leaders;
mod members;

use std::{sync::Arc, time::Duration};

use tokio::time::{sleep, timeout};
use weir_core::{Digest, NodeId};
use weir_metadata::{Command, RefKey, RefKind, RefValue, testing::commands::set_refs};

use super::{cluster::Cluster, leadership::known_leader, simulate};
use crate::{Barred, RaftConsensus};

/// Number of seeds with which each script runs. The seed determines delays, ids and random choices.
const SEEDS: u64 = 3;
/// Timeout of each wait in a script, in simulated time. `SCRIPT_LIMIT` bounds the whole script.
const LIMIT: Duration = Duration::from_secs(60);
const SCRIPT_LIMIT: Duration = Duration::from_secs(1_200);

/// Runs a script with each seed, and asserts that it finishes without a panic or a violation.
fn check<F: Future<Output = ()>>(script: impl Fn(Cluster) -> F) {
    let script = &script;
    for seed in 0..SEEDS {
        let outcome = simulate(seed, move |cluster| async move {
            let ended = timeout(SCRIPT_LIMIT, script(cluster)).await;
            ended.expect("the script hangs");
        });
        let violations = outcome.violations;
        assert!(violations.is_empty(), "seed {seed}: {violations:#?}");
    }
}

/// Returns the Raft instance of a running node.
fn raft_of(cluster: &Cluster, number: usize) -> Arc<RaftConsensus> {
    cluster.process(number).expect("it runs").consensus
}

fn id_of(cluster: &Cluster, number: usize) -> NodeId {
    cluster.nodes()[&number].identity.id
}

/// Returns the leader that the first running node reports.
fn leader(cluster: &Cluster) -> usize {
    let number = cluster.running()[0];
    known_leader(cluster, number).expect("there is a leader")
}

/// Returns a ref key and a command that sets it. The ref points to the empty blob, which always
/// exists; refs to missing blobs would be removed.
pub(super) fn set_ref(uri: &str, pushed_at: u64) -> (RefKey, Command) {
    let key = RefKey::new(RefKind::Blob, "", uri, vec![]);
    let value = RefValue {
        digest: Digest::of(b""),
        manifest: None,
        index_only: false,
        expire_at: None,
        pushed_at,
        pushed_by: String::new(),
    };
    let keys = vec![key.clone()];
    (key, set_refs(keys, value))
}

/// Waits until a condition holds.
async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let waiting = async {
        while !holds().await {
            sleep(Duration::from_millis(20)).await;
        }
    };
    let waited = timeout(LIMIT, waiting).await;
    assert!(waited.is_ok(), "still not so after {LIMIT:?}: {what}");
}

/// Waits until a node is barred from Raft, and returns the reason.
async fn barred(cluster: &Cluster, number: usize) -> Barred {
    let reason = || cluster.process(number)?.barred();
    until("the node may not take part", async || reason().is_some()).await;
    reason().expect("it has one")
}
