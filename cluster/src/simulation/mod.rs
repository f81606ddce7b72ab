//! Deterministic simulation: whole clusters in one thread, on paused time, with one
//! seed for everything.
//!
//! The code is the real one: openraft over our log and journal, the state
//! machine, the upkeep of members, check-in, gateways and repair, the services
//! with their encoded messages. The layers under it are simulated: the network
//! (`network`: delays, cuts one way and both ways, connections that break), the disk
//! of Raft (a [`SimDisk`](weir_core::testing::SimDisk) that loses power), the
//! clock (Tokio's, paused), random numbers ([`weir_core::entropy`]) and threads
//! ([`weir_core::blocking`]). The applied state's rows and the blobs are in memory: the
//! store has tests of its own.
//!
//! A run has three phases. While faults happen (`faults`) and an operator
//! changes the cluster (`operator`), clients (`clients`) push, fetch and read.
//! Then all is healed, and within a bounded time the cluster has to be led and
//! each blob on its owners. At last all that was acknowledged is read through
//! every node. Invariants are checked as the run goes on (`recorder`), and the
//! answers to clients at the end (`history`).
//!
//! The same run with the chunking layer and near-duplicate large blobs is in `chunks`.
//!
//! Scripts with a known course have these nodes as well; those about Raft are in `raft`.
//!
//! Every node also sweeps for refs whose blobs are gone. None may be removed in a
//! run, since no store evicts, but where a script has them do so (`eviction`).
//!
//! The same seed gives the same run, with a trace that is equal byte by byte.

mod changes;
mod chunks;
mod clients;
mod cluster;
mod connection;
mod eviction;
mod faults;
mod history;
mod leadership;
mod network;
mod node;
mod operator;
mod raft;
mod recorder;
mod scale;
mod tests;

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use cluster::Cluster;
use rand::Rng;
use weir_core::entropy;

/// Duration of the phase with faults, in milliseconds.
const FAULTS: std::ops::Range<u64> = 5_000..20_000;

/// Result of a run.
pub(crate) struct Outcome {
    /// Each event, one a line, with its time in milliseconds.
    pub(crate) trace: String,
    /// Broken rules; none in a good run.
    pub(crate) violations: Vec<String>,
    pub(crate) simulated: Duration,
    pub(crate) counts: recorder::Counts,
}

/// A run of a cluster under faults.
pub(crate) fn run(seed: u64) -> Outcome {
    simulate(seed, |cluster| async move {
        let count = entropy::rng().random_range(3..=5);
        cluster.begin(count).await;
        under_faults(&cluster).await;
        cluster.converge().await;
        cluster.read_all().await;
    })
}

/// Clients and an operator work while faults happen; then all faults are healed.
async fn under_faults(cluster: &Cluster) {
    let clients = clients::start(cluster);
    let faults = Duration::from_millis(entropy::rng().random_range(FAULTS));
    let operator = operator::start(cluster);
    tokio::time::timeout(faults, faults::run(cluster))
        .await
        .ok();
    cluster.heal().await;
    operator.finish(cluster).await;
    clients.stop().await;
}

/// All nodes lose power at once, again and again, while clients work.
pub(crate) fn power_cuts(seed: u64) -> Outcome {
    simulate(seed, |cluster| async move {
        cluster.begin(3).await;
        let clients = clients::start(&cluster);
        for _ in 0..5 {
            cluster::pause(500..1_500).await;
            for number in cluster.running() {
                cluster.end(number, true);
            }
            cluster.heal().await;
        }
        clients.stop().await;
        cluster.converge().await;
        cluster.read_all().await;
    })
}

/// Every connection breaks while nobody uses it.
pub(crate) fn broken_connections(seed: u64) -> Outcome {
    simulate(seed, |cluster| async move {
        cluster.begin(4).await;
        let clients = clients::start(&cluster);
        cluster::pause(2_000..3_000).await;
        clients.stop().await;
        cluster.converge().await;
        // Through every node, so that each has connections to all others.
        for _ in 0..3 {
            cluster.read_all().await;
            for number in cluster.running() {
                cluster.network.reset(number);
            }
        }
    })
}

/// An older copy of a node's volume is started while it is cut off, and reaches the
/// others later: it must not take part.
pub(crate) fn older_copy(seed: u64) -> Outcome {
    simulate(seed, |cluster| async move {
        cluster.begin(3).await;
        let number = entropy::rng().random_range(0..3);
        let Some(copy) = cluster.process(number).map(|process| process.copy_volume()) else {
            return cluster.recorder().violation("a node does not run".into());
        };
        cluster.end(number, false);
        cluster.start(number).await;
        cluster.converge().await;
        cluster.end(number, true);
        for other in (0..3).filter(|other| *other != number) {
            cluster.network.cut(number, other);
            cluster.network.cut(other, number);
        }
        let Some(process) = cluster.start_copy(number, copy).await else {
            return cluster
                .recorder()
                .violation("the copy cannot be read".into());
        };
        cluster::pause(2_000..6_000).await;
        cluster.network.heal();
        cluster::within(Duration::from_secs(30), || process.barred().is_some()).await;
        if process.has_entered() || process.barred().is_none() {
            let what = "an older copy of a volume takes part".to_owned();
            cluster.recorder().violation(what);
        }
        process.end(false);
        cluster.heal().await;
        cluster.converge().await;
    })
}

/// Runs a script on a cluster that has not begun.
fn simulate<F>(seed: u64, script: impl FnOnce(Cluster) -> F) -> Outcome
where
    F: Future<Output = ()>,
{
    entropy::simulated::begin(seed);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_be_bytes()))
        .build()
        .expect("a runtime of one thread");
    let guard = runtime.enter();
    let cluster = Cluster::new();
    drop(guard);
    let (recorder, rest) = (cluster.recorder().clone(), cluster.clone());
    let running = AssertUnwindSafe(|| runtime.block_on(script(cluster)));
    if let Err(panic) = catch_unwind(running) {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        recorder.violation(text.unwrap_or_else(|| "a panic".into()));
    }
    let outcome = {
        let _guard = runtime.enter();
        rest.forget();
        recorder.outcome()
    };
    // What is dropped with it draws from the generator still.
    drop(runtime);
    entropy::simulated::end();
    outcome
}
