//! The load generator: runs a line against a server, on one thread.

use std::{
    collections::HashSet,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};

use prost::Message;
use tokio::time::{sleep, timeout};
use weir_chaos_tests::harness::{link::Link, process::processor_seconds, runtime::single_threaded};
use weir_proto::reapi::FindMissingBlobsResponse;

use super::{lines::Line, servers::Server};
use crate::common::{
    DISTANT, KIB,
    blob::{Blob, digests},
    client::Address,
    load::{connect, send, send_all},
    requests::Request,
};

/// Turns a hang into the failure of one line.
const TIMEOUT: Duration = Duration::from_secs(180);

/// Concurrency of the requests that are not timed.
const SETUP_CONCURRENCY: usize = 8;

/// A server is idle once it uses at most one clock tick of CPU in this interval.
const IDLE_INTERVAL: Duration = Duration::from_millis(60);
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
pub(super) struct Figure {
    /// A rate.
    pub(super) value: f64,
    /// CPU time of all server processes: in s/GiB if `value` is in MiB/s, and in µs per request if
    /// it is in requests/s.
    pub(super) cpu: f64,
}

/// Runs a line once. The server must not have run it before.
pub(super) fn run(line: Line, server: &Server) -> Result<Figure> {
    let plan = line.plan();
    let address = if line.uses_refs() {
        server
            .refs
            .as_ref()
            .context("the server does not store refs")?
    } else {
        &server.address
    };
    let link = Link::new(DISTANT)?;
    let address = if line.is_far {
        address.via(link.to(address.socket)?)
    } else {
        address.clone()
    };
    let measured = block_on(async {
        for blobs in &plan.stored {
            store(&server.address, blobs).await?;
        }
        let clients = connect(&address, line.connections()).await?;
        send_all(&clients, SETUP_CONCURRENCY, &plan.setup).await?;
        // Lets the connections finish exchanging their settings.
        sleep(IDLE_INTERVAL).await;
        let stopwatch = Stopwatch::start(server)?;
        let sent = send(&clients, line.concurrency, &plan.timed, plan.schedule).await?;
        Ok((sent as f64, stopwatch.stop()?))
    });
    let (sent, (seconds, cpu)) = measured.map_err(|error| server.explain(error))?;
    Ok(match line.mebibytes() {
        Some(size) => Figure {
            value: sent * size as f64 / seconds,
            cpu: cpu * 1024.0 / (sent * size as f64),
        },
        None => Figure {
            value: sent / seconds,
            cpu: cpu * 1e6 / sent,
        },
    })
}

/// Uploads the blobs that a line reads, unless the server has them.
pub(super) fn prepare(line: Line, server: &Server) -> Result<()> {
    let stored = line.plan().stored;
    stored
        .iter()
        .try_for_each(|blobs| block_on(store(&server.address, blobs)))
}

/// Measures elapsed time and a server's CPU time.
pub(super) struct Stopwatch<'a> {
    server: &'a Server,
    cpu: f64,
    started: Instant,
}

impl<'a> Stopwatch<'a> {
    /// Flushes the page cache and starts timing. The flush keeps the writes of an earlier line out
    /// of the measurement.
    pub(super) fn start(server: &'a Server) -> Result<Self> {
        rustix::fs::sync();
        Ok(Self {
            server,
            cpu: cpu_once_idle(server)?,
            started: Instant::now(),
        })
    }

    /// Returns the elapsed seconds and the CPU seconds. The CPU time includes work after the last
    /// response, such as writing the third replica.
    pub(super) fn stop(self) -> Result<(f64, f64)> {
        let seconds = self.started.elapsed().as_secs_f64();
        Ok((seconds, cpu_once_idle(self.server)? - self.cpu))
    }
}

fn cpu_once_idle(server: &Server) -> Result<f64> {
    let started = Instant::now();
    let mut before = processor_seconds(&server.pids)?;
    loop {
        thread::sleep(IDLE_INTERVAL);
        let now = processor_seconds(&server.pids)?;
        if now - before < 0.015 || started.elapsed() > IDLE_TIMEOUT {
            return Ok(now);
        }
        before = now;
    }
}

/// Runs a client on the calling thread, which leaves the other cores to the server.
pub(super) fn block_on<T>(client: impl Future<Output = Result<T>>) -> Result<T> {
    single_threaded()?.block_on(async { timeout(TIMEOUT, client).await? })
}

/// Uploads the blobs that are missing on the server.
async fn store(address: &Address, blobs: &[Blob]) -> Result<()> {
    let clients = connect(address, 1).await?;
    let mut uploads = Vec::new();
    for group in blobs.chunks(200) {
        let lookup = Request::find_missing(&digests(group), 0);
        let response = FindMissingBlobsResponse::decode(clients[0].response(&lookup).await?)?;
        let reported = response.missing_blob_digests.into_iter();
        let hashes: HashSet<_> = reported.map(|digest| digest.hash).collect();
        let mut missing = group.to_vec();
        missing.retain(|blob| hashes.contains(&blob.digest.hex()));
        match missing.first() {
            None => {}
            Some(blob) if blob.data.len() <= 4 * KIB => {
                uploads.push(Request::batch_update(&missing));
            }
            Some(_) => uploads.extend(missing.iter().map(Request::write)),
        }
    }
    send_all(&clients, SETUP_CONCURRENCY, &uploads).await
}
