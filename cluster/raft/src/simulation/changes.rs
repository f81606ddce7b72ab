//! Scenarios in which the membership changes while members are failing.

use std::time::Duration;

use rand::seq::IndexedRandom;
use tokio::task::JoinSet;
use weir_core::{blob::put_bytes, entropy, testing::sample};
use weir_metadata::{Command, Settings};

use super::{
    Outcome, clients,
    cluster::{self, Cluster},
    operator, simulate,
};

/// Time after which a dead member is removed.
const AUTO_REMOVE: Duration = Duration::from_secs(600);
/// Deadline of a handoff that is not blocked by an unavailable node.
const HANDOFF: Duration = Duration::from_secs(60);

/// Nodes join a single-node cluster while clients make both fast and slow uploads.
pub(crate) fn growth(seed: u64) -> Outcome {
    simulate(seed, |cluster| async move {
        cluster.begin(1).await;
        let clients = clients::start(&cluster);
        let mut uploads = JoinSet::new();
        for _ in 0..3 {
            for _ in 0..4 {
                uploads.spawn(clients::upload_slowly(cluster.clone()));
            }
            cluster::pause(100..1_000).await;
            operator::join(&cluster).await;
            cluster::pause(500..3_000).await;
        }
        while let Some(ended) = uploads.join_next().await {
            if let Err(error) = ended {
                std::panic::resume_unwind(error.into_panic());
            }
        }
        clients.stop().await;
        cluster.converge().await;
        cluster.read_all().await;
    })
}

/// A member dies permanently while blobs move to a new node, and another member has joined but was
/// never started. No operator removes either of them.
pub(crate) fn death_in_a_handoff(seed: u64) -> Outcome {
    simulate(seed, |cluster| async move {
        cluster.begin(4).await;
        let settings = Settings {
            auto_remove_seconds: AUTO_REMOVE.as_secs() as u32,
            ..cluster.state().settings.clone()
        };
        cluster
            .agree(Command::ChangeSettings {
                settings,
                replaces: None,
            })
            .await;
        push_for_a_while(&cluster).await;
        let never_started = cluster.add(None);
        cluster.agree(cluster.joining(never_started)).await;
        let running = cluster.running();
        let dead = running.choose(&mut entropy::rng()).copied();
        cluster.retire(dead.unwrap_or_default());
        operator::join(&cluster).await;
        handed_off(&cluster, AUTO_REMOVE + HANDOFF).await;
        cluster.start(never_started).await;
        cluster.converge().await;
        cluster.read_all().await;
    })
}

/// A journal write fails on one node, which stops Raft there, and then other nodes join. Blobs must
/// move without waiting for that node to restart.
pub(crate) fn journal_error(seed: u64) -> Outcome {
    simulate(seed, |cluster| async move {
        cluster.begin(4).await;
        push_for_a_while(&cluster).await;
        let running = cluster.running();
        let broken = running.choose(&mut entropy::rng()).copied();
        let broken = broken.unwrap_or_default();
        if let Some(process) = cluster.process(broken) {
            process.fail_journal();
        }
        push_for_a_while(&cluster).await;
        operator::join(&cluster).await;
        push_for_a_while(&cluster).await;
        handed_off(&cluster, HANDOFF).await;
        blobs_go_through(&cluster, broken).await;
        cluster.end(broken, false);
        cluster.heal().await;
        cluster.converge().await;
        cluster.read_all().await;
    })
}

/// Checks that a node accepts an upload and can read every acknowledged blob.
async fn blobs_go_through(cluster: &Cluster, number: usize) {
    let Some(process) = cluster.process(number) else {
        return cluster
            .recorder()
            .violation(format!("node {number} has ended"));
    };
    let blob = sample(entropy::random(), 1_000);
    let mut failed = put_bytes(&process.gateway, blob).await.err();
    let blobs = cluster.recorder().record().blobs.clone();
    for digest in blobs {
        failed = failed.or(cluster::read_blob(&process, digest).await.err());
    }
    if let Some(error) = failed {
        let what = format!("blobs do not go through node {number}: {error}");
        cluster.recorder().violation(what);
    }
}

async fn push_for_a_while(cluster: &Cluster) {
    let clients = clients::start(cluster);
    cluster::pause(1_000..3_000).await;
    clients.stop().await;
}

/// Waits until the most recently joined node is an owner and all older epochs have ended.
async fn handed_off(cluster: &Cluster, limit: Duration) {
    let newest = cluster.running().last().copied().unwrap_or_default();
    let id = cluster.nodes()[&newest].identity.id;
    let done = || match &*cluster.state().epochs {
        [only] => only.nodes.contains_key(&id),
        _ => false,
    };
    if !cluster::within(limit, done).await {
        let epochs = cluster.state().epochs.len();
        let what = format!("{epochs} epochs are alive after {limit:?}");
        cluster.recorder().violation(what);
    }
}
