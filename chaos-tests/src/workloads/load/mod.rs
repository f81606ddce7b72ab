//! Load generator: seeded workloads that use the client ports of all nodes concurrently.
//!
//! ```text
//!  Refs           refs that are pushed repeatedly                ──► oracle::{linear, available}
//!  Blobs          valid, aborted and forged uploads, and reads   ──► oracle::blobs
//!  Artifacts      pushes and pulls as BuildStream makes them     ──► oracle::{linear, available}
//!  Presence       FindMissingBlobs with thousands of digests     ──► oracle::blobs
//!  Results        results and values that are replaced           ──► oracle::linear
//!  RetryingReads  reads of acknowledged blobs, with retries      ──► measurements only
//! ```
//!
//! Each workload runs several clients until it is stopped. The clients keep their rate during
//! faults, and only those of `RetryingReads` retry. They record responses in the history for the
//! oracles, acknowledged writes in the ledger, and the duration of calls in the meter. Some
//! responses are wrong regardless of the history: corrupt bytes, an accepted forged digest, or a
//! ref whose blobs are missing. These are called breaches, and make the finished load fail.
//!
//! The seed determines the clients' calls. Their outcomes depend on timing.

mod artifacts;
mod blobs;
pub mod call_error;
pub mod closure;
pub mod connection;
pub mod content;
pub mod context;
pub mod ledger;
pub mod meter;
mod presence;
mod refs;
mod results;
mod retrying_reads;
pub mod scope;
pub mod verify;

use std::{collections::BTreeMap, future::Future, sync::Arc, thread::JoinHandle, time::Duration};

use anyhow::{Context, Result, anyhow, bail};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{MissedTickBehavior, interval},
};

pub(crate) use self::retrying_reads::RetryingReads;
pub use self::{
    artifacts::Artifacts,
    blobs::Blobs,
    context::{LoadContext, Nodes},
    ledger::Ledger,
    meter::Meter,
    presence::Presence,
    refs::Refs,
    results::Results,
    scope::Scope,
};
use crate::{
    checkers::history::{Clock, Operation},
    harness::{runtime, wait::until},
};

/// Maximum number of breaches that an error lists.
const MAX_LISTED_BREACHES: usize = 8;

/// Configuration of a load.
#[derive(Clone)]
pub struct Options {
    /// The nodes that clients send requests to. The list can change while the load runs.
    pub nodes: Nodes,
    pub seed: u64,
    /// Number of concurrent clients.
    pub clients: u32,
    /// Maximum rounds per second, summed over all clients.
    pub per_second: f64,
    /// Timeout of a call. A ref call may wait some seconds for an election.
    pub call_limit: Duration,
    /// The clock of the run.
    pub clock: Clock,
    pub ledger: Ledger,
    /// Records the calls, with timestamps from `clock`.
    pub meter: Meter,
}

impl Options {
    /// Returns options for eight clients and 100 rounds per second, with a new clock, ledger and
    /// meter.
    #[must_use]
    pub fn new(nodes: Nodes, seed: u64) -> Options {
        Options {
            nodes,
            seed,
            clients: 8,
            per_second: 100.0,
            call_limit: Duration::from_secs(20),
            clock: Clock::start(),
            ledger: Ledger::default(),
            meter: Meter::default(),
        }
    }
}

/// A kind of load, which creates its clients.
pub trait Workload: Send + 'static {
    /// The name used in errors and for the thread.
    const NAME: &'static str;
    type Client: Client;

    /// Creates the client with the number `process`.
    fn client(&self, process: u32, context: Arc<LoadContext>) -> Self::Client;
}

/// One client of a workload.
pub trait Client: Send + 'static {
    /// Runs one step of the client, which may make several calls.
    fn round(&mut self) -> impl Future<Output = ()> + Send;
}

/// A load, which runs until it is finished or dropped.
pub struct Load {
    name: &'static str,
    context: Arc<LoadContext>,
    stop: watch::Sender<bool>,
    thread: Option<JoinHandle<()>>,
}

/// Result of a finished load.
pub struct LoadResult {
    /// The clock of the history.
    pub clock: Clock,
    pub history: Vec<Operation>,
    pub ledger: Ledger,
    pub(crate) breaches: Vec<String>,
    /// Counts of the rarer steps, by name.
    pub counts: BTreeMap<&'static str, u64>,
}

impl Load {
    /// Starts the clients on a new thread.
    pub fn start<W: Workload>(workload: W, options: Options) -> Result<Load> {
        let (stop, stopped) = watch::channel(false);
        let clients = options.clients.max(1);
        let rate = options.per_second.max(0.001);
        let period = Duration::from_secs_f64(f64::from(clients) / rate);
        let context = Arc::new(LoadContext::new(options));
        let shared = context.clone();
        let thread = runtime::spawn(W::NAME, move || async move {
            let mut running = JoinSet::new();
            for process in 0..clients {
                let client = workload.client(process, shared.clone());
                running.spawn(run(client, period, stopped.clone()));
            }
            while let Some(ended) = running.join_next().await {
                if let Err(error) = ended {
                    shared.breach(format!("a client of {} panicked: {error}", W::NAME));
                }
            }
        })?;
        Ok(Load {
            name: W::NAME,
            context,
            stop,
            thread: Some(thread),
        })
    }

    /// Starts pushing artifacts through these nodes as fast as they respond. No key is pushed
    /// twice, so a push with an unknown outcome cannot be mistaken for another.
    pub fn push_each_once(urls: Vec<String>, seed: u64) -> Result<Load> {
        let once = Artifacts {
            keys: u32::MAX,
            pulls: 0,
        };
        let options = Options {
            clients: 3,
            per_second: 1_000.0,
            ..Options::new(Nodes::new(urls), seed)
        };
        Load::start(once, options)
    }

    /// Returns the clients' shared state, including the history, the ledger and the meter.
    #[must_use]
    pub fn context(&self) -> &LoadContext {
        &self.context
    }

    /// Waits until the history has at least this many operations.
    pub fn reach(&self, operations: usize, timeout: Duration) -> Result<()> {
        let what = format!("{operations} operations of {}", self.name);
        self.wait(what, timeout, || self.context.history.len() >= operations)
    }

    /// Waits until at least this many ref pushes have been acknowledged.
    pub fn reach_pushes(&self, pushes: usize, timeout: Duration) -> Result<()> {
        let what = format!("{pushes} acknowledged pushes");
        self.wait(what, timeout, || self.context.ledger.refs() >= pushes)
    }

    fn wait(&self, what: String, timeout: Duration, is_reached: impl Fn() -> bool) -> Result<()> {
        until(what, timeout, || {
            if let Some(breach) = self.context.breaches().first() {
                bail!("{}: {breach}", self.name);
            }
            Ok(is_reached().then_some(()))
        })
    }

    /// Stops the clients after their current rounds, and returns the results.
    pub fn finish(mut self) -> Result<LoadResult> {
        self.stop.send_replace(true);
        let thread = self
            .thread
            .take()
            .context("the load has already finished")?;
        thread
            .join()
            .map_err(|_| anyhow!("{} panicked", self.name))?;
        Ok(LoadResult {
            clock: self.context.clock,
            history: self.context.history.snapshot(),
            ledger: self.context.ledger.clone(),
            breaches: self.context.breaches(),
            counts: self.context.counts(),
        })
    }
}

impl Drop for Load {
    /// Tells the clients to stop after their current rounds, without waiting for them.
    fn drop(&mut self) {
        self.stop.send_replace(true);
    }
}

impl LoadResult {
    /// Fails with a list of the breaches, if there are any.
    pub fn ensure_passed(&self) -> Result<()> {
        if self.breaches.is_empty() {
            return Ok(());
        }
        let listed: Vec<_> = self
            .breaches
            .iter()
            .take(MAX_LISTED_BREACHES)
            .cloned()
            .collect();
        bail!("{} breaches\n{}", self.breaches.len(), listed.join("\n"))
    }
}

async fn run(mut client: impl Client, period: Duration, mut stopped: watch::Receiver<bool>) {
    let mut pace = interval(period);
    // Clients do not catch up after a slow round, because that would cause a burst of requests just
    // as the cluster recovers.
    pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = pace.tick() => {}
            // The value changes, or the channel closes, only when the load ends.
            _ = stopped.changed() => return,
        }
        if *stopped.borrow() {
            return;
        }
        client.round().await;
    }
}
