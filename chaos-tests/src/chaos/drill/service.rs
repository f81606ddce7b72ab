//! Measures service as clients see it: pushes continuously through each node, and reads
//! acknowledged writes back.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use futures::{StreamExt, TryStreamExt, future::join_all, stream};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::{
    chaos::run::busy,
    harness::{fleet::Fleet, random, runtime},
    workloads::load::{connection::Connection, content::Digest, verify},
};

/// Pause after each push through a node, on an idle machine. It sets the resolution of measured
/// outages.
const PAUSE: Duration = Duration::from_millis(200);

/// Time after which the next push starts even if the previous one hangs. Pushing at a fixed rate
/// instead would keep a busy machine permanently overloaded.
const OVERTAKE_AFTER: Duration = Duration::from_millis(800);

/// Timeout of one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

const BLOB_BYTES: usize = 1_000;

/// Maximum number of refs that are read concurrently.
const MAX_CONCURRENT_READS: usize = 16;

/// An acknowledged push of a new blob.
#[derive(Clone, Debug)]
pub(super) struct Pushed {
    node: usize,
    started: Instant,
    acknowledged: Instant,
    uri: String,
    blob: Digest,
}

/// A probe that pushes through each node that was a member when the probe started, until it is
/// stopped or dropped.
pub(super) struct Probe(Arc<Mutex<Log>>);

#[derive(Default)]
struct Log {
    is_stopped: bool,
    pushed: Vec<Pushed>,
    /// The last error, by node.
    errors: BTreeMap<usize, String>,
}

impl Probe {
    pub(super) fn start(fleet: &Fleet) -> Result<Probe> {
        let log = Arc::<Mutex<Log>>::default();
        let weak = Arc::downgrade(&log);
        let nodes = fleet.clients().present();
        let _inside = fleet.enter()?;
        runtime::spawn("probe", async move || {
            let through = |(number, url)| keep_pushing(&weak, usize::from(number), url);
            join_all(nodes.into_iter().map(through)).await
        })?;
        Ok(Probe(log))
    }

    pub(super) fn stop(&self) {
        self.0.lock().is_stopped = true;
    }

    /// Fails unless each of these nodes has acknowledged a push that started after `since`.
    pub(super) fn served(&self, nodes: &[usize], since: Instant) -> Result<()> {
        let log = self.0.lock();
        for &node in nodes {
            let is_proof = |push: &Pushed| push.node == node && push.started >= since;
            if !log.pushed.iter().any(is_proof) {
                let error = log.errors.get(&node).map_or("no response", String::as_str);
                bail!("no push through n{} succeeds: {error}", node + 1);
            }
        }
        Ok(())
    }

    /// Returns the longest time after `since` in which one of these nodes acknowledged no push.
    pub(super) fn longest_gap(&self, nodes: &[usize], since: Instant) -> Duration {
        let log = self.0.lock();
        let gaps = nodes.iter().map(|node| {
            let pushes = log.pushed.iter().filter(|push| push.node == *node);
            longest_gap(since, pushes.map(|push| push.acknowledged))
        });
        gaps.max().unwrap_or_default()
    }

    /// Returns the pushes that have been acknowledged so far.
    pub(super) fn acknowledged(&self) -> Vec<Pushed> {
        self.0.lock().pushed.clone()
    }
}

impl Log {
    fn add(&mut self, node: usize, result: Result<Pushed>) {
        match result {
            Ok(pushed) => self.pushed.push(pushed),
            Err(error) => drop(self.errors.insert(node, format!("{error:#}"))),
        }
    }
}

/// Returns the longest gap in the sequence of `since` and the ascending `times` after it.
pub fn longest_gap(since: Instant, times: impl Iterator<Item = Instant>) -> Duration {
    let mut last = since;
    let later = times.filter(|time| *time >= since);
    let gaps = later.map(|time| time - std::mem::replace(&mut last, time));
    gaps.max().unwrap_or_default()
}

async fn keep_pushing(log: &Weak<Mutex<Log>>, node: usize, url: String) {
    while log.upgrade().is_some_and(|log| !log.lock().is_stopped) {
        let log = log.clone();
        let url = url.clone();
        let slack = busy();
        let pushing = tokio::spawn(async move {
            let result = push(node, &url).await;
            log.upgrade().map(|log| log.lock().add(node, result))
        });
        let _ = timeout(OVERTAKE_AFTER.mul_f64(slack), pushing).await;
        sleep(PAUSE.mul_f64(slack)).await;
    }
}

/// Uploads a new blob and pushes a ref to it, on a new connection.
async fn push(node: usize, url: &str) -> Result<Pushed> {
    static PUSHES: AtomicU64 = AtomicU64::new(0);
    let serial = PUSHES.fetch_add(1, Ordering::Relaxed);
    let started = Instant::now();
    let connection = Connection::at(node as u16, url, CALL_TIMEOUT)?;
    let bytes = random::bytes(!serial, BLOB_BYTES);
    let blob = connection.upload(bytes.into()).await?;
    let uri = format!("urn:chaos:probe:{serial}");
    connection.push(&uri, blob).await?;
    Ok(Pushed {
        node,
        started,
        acknowledged: Instant::now(),
        uri,
        blob,
    })
}

/// Fails unless each of these nodes finds all these refs, and reads their blobs.
pub(super) fn read_back(fleet: &Fleet, nodes: &[usize], pushes: &[Pushed]) -> Result<()> {
    let _inside = fleet.enter()?;
    runtime::single_threaded()?.block_on(async {
        for &number in nodes {
            let node = fleet.node(number);
            let connection = Connection::at(number as u16, &node.client, CALL_TIMEOUT)?;
            let reads = stream::iter(pushes).map(async |push| {
                let read = read(&connection, push).await;
                read.with_context(|| format!("{} through {}", push.uri, node.name))
            });
            reads
                .buffer_unordered(MAX_CONCURRENT_READS)
                .try_collect::<()>()
                .await?;
        }
        Ok(())
    })
}

/// Works like [`read_back`], but reads each ref through only one of the nodes.
pub(super) fn read_back_once(fleet: &Fleet, nodes: &[usize], pushes: &[Pushed]) -> Result<()> {
    ensure!(!nodes.is_empty(), "no node is left");
    let shares = pushes.chunks(pushes.len().div_ceil(nodes.len()).max(1));
    let mut shares = nodes.iter().zip(shares);
    shares.try_for_each(|(node, share)| read_back(fleet, &[*node], share))
}

async fn read(connection: &Connection, push: &Pushed) -> Result<()> {
    verify::ref_target(connection, &push.uri, push.blob).await?;
    Ok(verify::streamed(connection, push.blob).await?)
}
