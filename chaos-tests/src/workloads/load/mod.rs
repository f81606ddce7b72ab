//! Load generator: seeded workloads against the ports for clients, through all nodes at
//! once.
//!
//! ```text
//!  Refs           refs that are pushed over and over             ──► oracle::{linear, available}
//!  Blobs          uploads, duplicates, cuts, forgeries, reads    ──► oracle::blobs
//!  Artifacts      pushes and pulls as BuildStream makes them     ──► oracle::{linear, available}
//!  Presence       FindMissingBlobs with thousands of digests     ──► oracle::blobs
//!  Results        results and values that are replaced          ──► oracle::linear
//!  RetryingReads  reads of acknowledged blobs, with retries      ──► figures only
//! ```
//!
//! Each workload runs some clients until it is stopped. They keep their pace whatever
//! happens, and try nothing twice, but for those of [`RetryingReads`]. They record every
//! answer that an oracle may judge in the history, every acknowledged write in the ledger,
//! and the time of every call in the meter. Wrong bytes, a forged digest that was taken, or
//! a ref that is shown without its blobs need no history: each is a breach, an error of the
//! finished load.
//!
//! The calls of clients follow from the seed; their outcome depends on timing.

mod artifacts;
mod blobs;
pub mod closure;
pub mod connection;
pub mod content;
pub mod context;
#[cfg(test)]
mod judge_tests;
pub mod ledger;
#[cfg(test)]
mod lying_server;
pub mod meter;
mod presence;
mod refs;
pub mod refusal;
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

pub use self::{
    artifacts::Artifacts, blobs::Blobs, context::LoadContext, context::Nodes, ledger::Ledger,
    meter::Meter, presence::Presence, refs::Refs, results::Results, retrying_reads::RetryingReads,
    scope::Scope,
};
use crate::{
    checkers::history::{Clock, Operation},
    harness::{runtime, wait::until},
};

/// Number of breaches that an error lists.
const LISTED: usize = 8;

/// Configuration of a load.
#[derive(Clone)]
pub struct Options {
    /// The nodes that clients ask. Shared with whoever changes it.
    pub nodes: Nodes,
    pub seed: u64,
    /// Clients that run at the same time.
    pub clients: u32,
    /// Rounds in a second, of all clients together, at most.
    pub per_second: f64,
    /// Timeout of a call. A ref call may wait some seconds for an election.
    pub call_limit: Duration,
    /// The clock of the run.
    pub clock: Clock,
    pub ledger: Ledger,
    /// Counts the calls, by the same clock.
    pub meter: Meter,
}

impl Options {
    /// Eight clients, 100 rounds a second, and a clock, a ledger and a meter of its own.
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

/// A kind of work: makes the clients of a load.
pub trait Workload: Send + 'static {
    /// Name in errors and threads.
    const NAME: &'static str;
    type Client: Client;

    /// The client of this number.
    fn client(&self, process: u32, context: Arc<LoadContext>) -> Self::Client;
}

/// One client.
pub trait Client: Send + 'static {
    /// One step of the client, with as many calls as that takes.
    fn round(&mut self) -> impl Future<Output = ()> + Send;
}

/// A running load, until it is finished or dropped.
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
    pub breaches: Vec<String>,
    /// Counts of the rarer steps, by name.
    pub counts: BTreeMap<&'static str, u64>,
}

impl Load {
    /// Starts the clients, on a thread of their own.
    pub fn start<W: Workload>(workload: W, options: Options) -> Result<Load> {
        let (stop, stopped) = watch::channel(false);
        let (clients, rate) = (options.clients.max(1), options.per_second.max(0.001));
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

    /// Starts pushes of artifacts through these nodes, as fast as they are answered. No
    /// artifact is pushed twice, so that none of unknown outcome is taken for another.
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

    /// The shared state of its clients: history, ledger, meter.
    #[must_use]
    pub fn context(&self) -> &LoadContext {
        &self.context
    }

    /// Waits until the history has so many operations.
    pub fn reach(&self, operations: usize, limit: Duration) -> Result<()> {
        let what = format!("{operations} operations of {}", self.name);
        self.wait(what, limit, || self.context.history.len() >= operations)
    }

    /// Waits until so many pushes of refs were acknowledged.
    pub fn reach_pushes(&self, pushes: usize, limit: Duration) -> Result<()> {
        let what = format!("{pushes} acknowledged pushes");
        self.wait(what, limit, || self.context.ledger.refs() >= pushes)
    }

    fn wait(&self, what: String, limit: Duration, is_reached: impl Fn() -> bool) -> Result<()> {
        until(what, limit, || {
            if let Some(breach) = self.context.breaches().first() {
                bail!("{}: {breach}", self.name);
            }
            Ok(is_reached().then_some(()))
        })
    }

    /// Stops after the rounds that are under way.
    pub fn finish(mut self) -> Result<LoadResult> {
        self.stop.send_replace(true);
        let thread = self.thread.take().context("it has finished already")?;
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
    /// Ends the clients after their rounds; nobody waits for them.
    fn drop(&mut self) {
        self.stop.send_replace(true);
    }
}

impl LoadResult {
    /// An error that lists the breaches, if there are any.
    pub fn insist(&self) -> Result<()> {
        if self.breaches.is_empty() {
            return Ok(());
        }
        let listed: Vec<_> = self.breaches.iter().take(LISTED).cloned().collect();
        bail!("{} breaches\n{}", self.breaches.len(), listed.join("\n"))
    }
}

async fn run(mut client: impl Client, period: Duration, mut stopped: watch::Receiver<bool>) {
    let mut pace = interval(period);
    // A round that took long is not made up for: that would be a storm at the
    // moment in which a cluster comes back.
    pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = pace.tick() => {}
            // Only a load that is gone closes the channel.
            _ = stopped.changed() => return,
        }
        if *stopped.borrow() {
            return;
        }
        client.round().await;
    }
}
