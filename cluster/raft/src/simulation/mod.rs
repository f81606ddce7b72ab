//! Deterministic simulation: whole clusters in one thread, on paused time, with one
//! seed for everything.
//!
//! The simulation runs the real code: openraft with Weir's log and journal, the state machine,
//! membership reconciliation, check-in, gateways, repair, and the services with their encoded
//! messages. The layers below are simulated: the network (`network`: delays, one-way and two-way
//! partitions, broken connections), Raft's disk (a [`SimDisk`](weir_core::testing::SimDisk) that
//! can lose power), the clock (Tokio's, paused), random numbers ([`weir_core::entropy`]) and
//! threads ([`weir_core::blocking`]). The ref store and the blobs are held in memory, because the
//! stores have their own tests.
//!
//! A run has three phases. First, clients (`clients`) push, fetch and read while faults are
//! injected (`faults`) and an operator changes the cluster (`operator`). Then all faults are
//! healed, and within a bounded time the cluster must have a leader and each blob must be on its
//! owners. Finally, all acknowledged data is read through every node. Invariants are checked
//! throughout the run (`recorder`), and the responses to clients at the end (`history`).
//!
//! The same run with the chunking layer and near-duplicate large blobs is in `chunks`. Runs with
//! other replication settings and zones are in `plans`, and withdrawals during partitions are in
//! `withdrawals`.
//!
//! Scripted scenarios use the same simulated nodes. Those that test Raft are in `raft`.
//!
//! Every node also sweeps for refs whose blobs are missing. Stores only evict in the `eviction`
//! scenario, so no other run may remove a ref.
//!
//! The same seed always produces the same run, with a byte-identical trace.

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
mod plans;
mod raft;
mod recorder;
mod results;
mod scale;
mod tests;
mod withdrawals;

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use cluster::Cluster;
use rand::RngExt;
use weir_core::entropy;

/// Environment variable that names a file for the full trace of the last run, including every
/// message.
const TRACE_VARIABLE: &str = "WEIR_TRACE";

/// Duration of the phase with faults, in milliseconds.
const FAULTS: std::ops::Range<u64> = 5_000..20_000;

/// Result of a run.
pub(crate) struct Outcome {
    /// One line for each event, with its time in milliseconds.
    pub(crate) trace: String,
    /// The invariants that were violated. Empty if the run passed.
    pub(crate) violations: Vec<String>,
    pub(crate) simulated: Duration,
    pub(crate) counts: recorder::Counts,
}

/// Simulates a cluster under random faults.
pub(crate) fn run(seed: u64) -> Outcome {
    simulate(seed, |cluster| async move {
        let count = entropy::rng().random_range(3..=5);
        cluster.begin(count).await;
        under_faults(&cluster).await;
        cluster.converge().await;
        cluster.read_all().await;
    })
}

/// Runs clients and an operator while faults are injected, and then heals all faults.
async fn under_faults(cluster: &Cluster) {
    let clients = clients::start(cluster);
    let faults = Duration::from_millis(entropy::rng().random_range(FAULTS));
    let operator = operator::start(cluster);
    faults::run(cluster, faults).await;
    cluster.heal().await;
    operator.finish(cluster).await;
    clients.stop().await;
}

/// All nodes repeatedly lose power at the same time while clients are active.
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

/// Every connection breaks while it is idle.
pub(crate) fn broken_connections(seed: u64) -> Outcome {
    simulate(seed, |cluster| async move {
        cluster.begin(4).await;
        let clients = clients::start(&cluster);
        cluster::pause(2_000..3_000).await;
        clients.stop().await;
        cluster.converge().await;
        // Read through every node, so that each has connections to all others.
        for _ in 0..3 {
            cluster.read_all().await;
            for number in cluster.running() {
                cluster.network.reset(number);
            }
        }
    })
}

/// An older copy of a node's volume starts during a partition, and reaches the other nodes later.
/// It must not participate in Raft.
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

/// Runs a script on a cluster that has no nodes yet.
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
    let recorder = cluster.recorder().clone();
    let rest = cluster.clone();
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
    // Drop the runtime first, because destructors of its tasks still use the random generator.
    drop(runtime);
    entropy::simulated::end();
    if let Some(file) = std::env::var_os(TRACE_VARIABLE) {
        std::fs::write(file, &outcome.trace).expect("the trace can be written");
    }
    outcome
}
