//! Tests of Raft in whole clusters: scripts with a known end, where other runs have faults
//! that follow from the seed.
//!
//! Protects P3 (an acknowledged change is found through every node), P4 (calls wait through
//! an election) and P9 (nodes come and go; one that was removed, or is an older copy of
//! itself, does not vote).

mod calls;
mod histories;
mod leaders;
mod members;

use std::{sync::Arc, time::Duration};

use tokio::time::{sleep, timeout};
use weir_core::{Digest, NodeId};
use weir_state::{Command, RefKey, RefKind, RefValue};

use super::{cluster::Cluster, leadership::known_leader, simulate};
use crate::raft::{Barred, RaftConsensus};

/// Number of seeds of each script. They decide delays, ids and draws.
const SEEDS: u64 = 3;
/// Limit of every wait, and that of a script, in simulated time.
const LIMIT: Duration = Duration::from_secs(60);
const SCRIPT_LIMIT: Duration = Duration::from_secs(1_200);

/// Insists that a script ends, without a panic and without a broken promise.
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

/// The part in Raft of a node that runs.
fn raft_of(cluster: &Cluster, number: usize) -> Arc<RaftConsensus> {
    cluster.process(number).expect("it runs").consensus
}

fn id_of(cluster: &Cluster, number: usize) -> NodeId {
    cluster.nodes()[&number].identity.id
}

/// The leader that a running node reports.
fn leader(cluster: &Cluster) -> usize {
    let number = cluster.running()[0];
    known_leader(cluster, number).expect("there is a leader")
}

/// A command that sets a ref, and its key. It names the empty blob, which is always there:
/// refs of others would be removed.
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
    (key, Command::SetRefs { keys, value })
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

/// Waits until a node may not take part, and returns the reason.
async fn barred(cluster: &Cluster, number: usize) -> Barred {
    let reason = || cluster.process(number)?.barred();
    until("the node may not take part", async || reason().is_some()).await;
    reason().expect("it has one")
}
