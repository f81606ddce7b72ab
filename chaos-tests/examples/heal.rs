//! Benchmark of repair after the loss or the addition of a node. It reports the duration, the bytes
//! moved compared with the minimum, and the latency of clients during the repair.
//!
//! ```text
//! cargo run --release -p weir-chaos-tests --example heal -- loss 3 1024 10000
//! cargo run --release -p weir-chaos-tests --example heal -- join 3 1024 10000
//!                                                  what, nodes, MiB, blobs
//! ```
//!
//! `loss` kills a node and erases its volume. In a cluster of three nodes an empty node replaces
//! it, and a larger cluster continues without it. `join` adds a node. All processes share one
//! machine, whose disk and cores limit the results.

use std::{
    env,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use rand::{Rng, SeedableRng, rngs::SmallRng};
use serde_json::Value;
use tokio::task::JoinSet;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{self, Fleet, row},
        random,
        runtime::single_threaded,
    },
    workloads::load::{
        self, Client, Load, LoadContext, Nodes, Workload,
        call_error::CallError,
        connection::{BATCH_BYTES, Connection},
        content::Digest,
        verify,
    },
};

const TIMEOUT: Duration = Duration::from_secs(3600);

const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// How long the load is measured without a repair, for comparison.
const BASELINE_TIME: Duration = Duration::from_secs(15);

/// Pause between the calls of a foreground client, which keeps the load light.
const CLIENT_PAUSE: Duration = Duration::from_millis(20);

/// Concurrent uploads while the cluster is filled.
const MAX_CONCURRENT_UPLOADS: usize = 4;

fn main() {
    Trial::run("heal", TIMEOUT, |trial| {
        let mut words = env::args().skip(1);
        let what = words.next().unwrap_or_else(|| "loss".into());
        ensure!(
            what == "loss" || what == "join",
            "expected loss or join, not {what:?}"
        );
        let mut number = |default: usize| -> Result<usize> {
            words.next().map_or(Ok(default), |word| Ok(word.parse()?))
        };
        let (nodes, mib, blobs) = (number(3)?, number(1024)?, number(10_000)?);
        let options = fleet::Options {
            nodes,
            ..fleet::Options::plain()
        };
        let fleet = Fleet::on_loopback(trial, options)?;
        let cluster = BusyCluster::fill(trial, fleet, mib, blobs)?;
        match what.as_str() {
            "join" => cluster.join(),
            _ => cluster.lose(),
        }
    });
}

struct BusyCluster {
    trial: Trial,
    fleet: Fleet,
    /// The nodes that the foreground load sends requests to.
    targets: Nodes,
    load: Load,
    bytes: u64,
    foreground: Foreground,
}

impl BusyCluster {
    fn fill(trial: &Trial, mut fleet: Fleet, mib: usize, blobs: usize) -> Result<BusyCluster> {
        let blob_bytes = (mib << 20) / blobs;
        trial.step(format!("filling: {blobs} blobs of {blob_bytes} bytes"));
        let began = Instant::now();
        let per_batch = (BATCH_BYTES as usize / blob_bytes).max(1);
        let urls = fleet.urls();
        single_threaded()?.block_on(async {
            let nodes = urls.iter().map(|url| Connection::at(0, url, CALL_TIMEOUT));
            let nodes: Vec<Connection> = nodes.collect::<Result<_, _>>()?;
            let mut uploads = JoinSet::new();
            for (sequence, first) in (0..blobs).step_by(per_batch).enumerate() {
                if uploads.len() >= MAX_CONCURRENT_UPLOADS {
                    uploads
                        .join_next()
                        .await
                        .context("no upload is running")???;
                }
                let node = nodes[sequence % nodes.len()].clone();
                let seeds = first as u64..blobs.min(first + per_batch) as u64;
                uploads.spawn(async move { upload(&node, seeds, blob_bytes).await });
            }
            while let Some(done) = uploads.join_next().await {
                done??;
            }
            anyhow::Ok(())
        })?;
        let rate = (mib as f64) / began.elapsed().as_secs_f64();
        trial.step(format!(
            "filled at {rate:.0} MiB/s, with two durable copies before each response"
        ));
        fleet.wait_settled()?;
        let foreground = Foreground {
            blobs,
            blob_bytes,
            latencies: Arc::default(),
        };
        let targets = Nodes::new(urls);
        let options = load::Options {
            clients: 2,
            // Effectively unlimited, because the clients pause between calls themselves.
            per_second: 10_000.0,
            call_limit: CALL_TIMEOUT,
            ..load::Options::new(targets.clone(), 77)
        };
        let cluster = BusyCluster {
            trial: trial.clone(),
            fleet,
            targets,
            load: Load::start(foreground.clone(), options)?,
            bytes: (blobs * blob_bytes) as u64,
            foreground,
        };
        std::thread::sleep(BASELINE_TIME);
        cluster.report("before")?;
        Ok(cluster)
    }

    fn lose(mut self) -> Result<()> {
        let lost = self.fleet.members().len() - 1;
        let name = self.fleet.node(lost).name.clone();
        let status = self.fleet.status(0)?;
        let ideal = row(&status, &name)["bytes"].as_u64().unwrap_or_default();
        let fetched = self.fetched(&status, &name);
        self.targets.set(lost as u16, None);
        let began = Instant::now();
        self.fleet.kill(lost);
        self.fleet.erase(lost)?;
        if self.fleet.members().len() > 3 {
            self.fleet.remove_dead(lost)?;
        } else {
            self.fleet.join(lost)?;
            self.fleet.start_all(&[lost])?;
        }
        self.fleet.wait_settled()?;
        self.report_repair("all copies restored", began, fetched, ideal, &name)
    }

    fn join(mut self) -> Result<()> {
        let fetched = self.fetched(&self.fleet.status(0)?, "");
        let began = Instant::now();
        self.fleet.add("d")?;
        self.fleet.wait_settled()?;
        // The new node's share of all copies. Each blob has three, or one per old node if fewer.
        let members = self.fleet.members().len();
        let copies = 3.min(members - 1) as u64;
        let ideal = self.bytes * copies / members as u64;
        self.report_repair("the new node has its share", began, fetched, ideal, "")
    }

    /// Returns the bytes that all nodes except `without` have fetched since they started.
    fn fetched(&self, status: &Value, without: &str) -> u64 {
        let rows = status["nodes"].as_array().map_or(&[][..], Vec::as_slice);
        rows.iter()
            .filter(|row| row["name"] != without)
            .filter_map(|row| row["repair"]["fetched_bytes"].as_u64())
            .sum()
    }

    fn report_repair(
        self,
        what: &str,
        began: Instant,
        before: u64,
        ideal: u64,
        lost: &str,
    ) -> Result<()> {
        let seconds = began.elapsed().as_secs_f64();
        let status = self.fleet.status(0)?;
        // A replacement node starts counting from zero.
        let moved = self.fetched(&status, "").saturating_sub(before);
        ensure!(moved > 0, "{lost} nothing was moved: {status}");
        let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
        self.trial.step(format!(
            "{what} after {seconds:.1} s: {:.0} MiB moved, {:.0} MiB is the minimum ({:.2} times), {:.0} MiB/s",
            mib(moved),
            mib(ideal),
            moved as f64 / ideal as f64,
            mib(moved) / seconds
        ));
        self.report("meanwhile")?;
        std::thread::sleep(BASELINE_TIME);
        self.report("after")?;
        self.load.finish().map(drop)
    }

    /// Prints the latency of the foreground load since the last report, and the memory
    /// of each node.
    fn report(&self, when: &str) -> Result<()> {
        let mut line = format!("foreground {when}:");
        let taken = std::mem::take(&mut *self.foreground.latencies.calls());
        for (name, mut calls) in ["read", "write"].into_iter().zip(taken) {
            calls.sort_unstable();
            let at = |share: f64| {
                let index = (calls.len() as f64 * share) as usize;
                calls
                    .get(index)
                    .map_or(0.0, |call| call.as_secs_f64() * 1e3)
            };
            let (p50, p99, max) = (at(0.5), at(0.99), at(1.0 - f64::EPSILON));
            let count = calls.len();
            line += &format!(" {name} p50 {p50:.1} p99 {p99:.1} max {max:.1} ms of {count};");
        }
        let failed = self.foreground.latencies.failed.swap(0, Ordering::Relaxed);
        self.trial.step(format!("{line} {failed} failed"));
        for number in self.fleet.healthy() {
            let usage = self.fleet.usage(number)?;
            let name = &self.fleet.node(number).name;
            let (now, max) = (usage.rss_bytes >> 20, usage.rss_peak_bytes >> 20);
            self.trial
                .step(format!("{name}: memory {now} MiB, at most {max} MiB"));
        }
        Ok(())
    }
}

const READ: usize = 0;
const WRITE: usize = 1;

/// The light load: one reader and one writer.
#[derive(Clone)]
struct Foreground {
    blobs: usize,
    blob_bytes: usize,
    latencies: Arc<Latencies>,
}

/// Latencies of the foreground load since the last report.
#[derive(Default)]
struct Latencies {
    failed: AtomicU64,
    // A blocking mutex is enough, because it is held only to push or take values.
    calls: Mutex<[Vec<Duration>; 2]>,
}

impl Latencies {
    fn calls(&self) -> MutexGuard<'_, [Vec<Duration>; 2]> {
        self.calls.lock()
    }
}

impl Workload for Foreground {
    const NAME: &'static str = "foreground";
    type Client = ForegroundClient;

    fn client(&self, process: u32, context: Arc<LoadContext>) -> ForegroundClient {
        ForegroundClient {
            foreground: self.clone(),
            context,
            kind: if process == 0 { READ } else { WRITE },
            rng: SmallRng::seed_from_u64(u64::from(process) + 77),
            sequence: 0,
        }
    }
}

struct ForegroundClient {
    foreground: Foreground,
    context: Arc<LoadContext>,
    kind: usize,
    rng: SmallRng,
    sequence: u64,
}

impl Client for ForegroundClient {
    async fn round(&mut self) {
        tokio::time::sleep(CLIENT_PAUSE).await;
        let Some(node) = self.context.any_node(&mut self.rng) else {
            return;
        };
        let Foreground {
            blobs,
            blob_bytes,
            latencies,
        } = &self.foreground;
        self.sequence += 1;
        // A seed that no existing blob has.
        let fresh = 1 << 40 | self.sequence;
        let seed = self.rng.random_range(0..*blobs) as u64;
        let wanted = Digest::of(&random::bytes(seed, *blob_bytes));
        let began = Instant::now();
        let outcome = match self.kind {
            READ => verify::whole(&node, wanted).await.map(drop),
            _ => upload(&node, fresh..fresh + 1, 20_000).await,
        };
        match outcome {
            Ok(()) => latencies.calls()[self.kind].push(began.elapsed()),
            Err(_) => drop(latencies.failed.fetch_add(1, Ordering::Relaxed)),
        }
    }
}

/// Uploads one blob of `len` bytes for each seed.
async fn upload(
    node: &Connection,
    seeds: std::ops::Range<u64>,
    len: usize,
) -> Result<(), CallError> {
    let blobs = seeds.map(|seed| {
        let data = Bytes::from(random::bytes(seed, len));
        (Digest::of(&data), data)
    });
    let blobs: Vec<_> = blobs.collect();
    node.batch_update(&blobs).await?.into_iter().collect()
}
