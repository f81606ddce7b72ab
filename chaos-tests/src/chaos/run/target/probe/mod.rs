//! The clients whose requests are measured.
//!
//! A write uploads a new blob and pushes a new ref to it. Nothing is overwritten, so an
//! acknowledged write that is absent later is lost. A read fetches a recent ref and its blob.
//! Writers and readers are separate clients, so a blocked writer does not hide that reads work.

mod client;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use anyhow::Result;
use parking_lot::Mutex;
use tokio::{runtime::Runtime, task::JoinHandle, time::timeout};
use tonic::Status;

use self::client::Client;
use crate::workloads::load::{
    Scope,
    call_error::CallError,
    connection::{CallResult, Connection},
    content::{Content, Digest},
    verify,
};

/// Number of clients of each kind, unless there are more nodes. Each client has its own connection,
/// so a balancer spreads them over the nodes.
const CLIENTS: usize = 6;

/// Interval between the operations of one client, if there are [`CLIENTS`].
const INTERVAL: Duration = Duration::from_millis(500);

/// Timeout of one attempt. It stands in for a build tool's keepalive.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

/// Blobs average 20 KiB. The large ones take two messages.
const SMALL_BYTES: u64 = 4 << 10;
const LARGE_BYTES: u64 = 260 << 10;
const LARGE_EVERY: u32 = 16;

/// Readers choose among this many of the latest writes.
const RECENT: usize = 50;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    Write,
    Read,
}

/// An acknowledged write.
#[derive(Clone, Debug)]
pub(super) struct Written {
    pub(super) uri: String,
    pub(super) blob: Digest,
    pub(super) at_ms: u64,
}

/// One write or read, from its first attempt until it succeeded or the probe stopped.
#[derive(Clone, Debug)]
pub(super) struct Operation {
    pub(super) kind: Kind,
    pub(super) client: usize,
    pub(super) start_ms: u64,
    pub(super) end_ms: u64,
    pub(super) has_succeeded: bool,
}

/// An attempt, which ends at its first failed request.
#[derive(Clone, Debug)]
pub(super) struct Attempt {
    pub(super) kind: Kind,
    pub(super) client: usize,
    pub(super) end_ms: u64,
    pub(super) requests: u64,
    pub(super) failure: Option<CallError>,
}

/// Everything that the clients observed.
#[derive(Clone, Default)]
pub(super) struct Samples {
    /// Number of clients of each kind.
    pub(super) clients: usize,
    pub(super) operations: Vec<Operation>,
    pub(super) attempts: Vec<Attempt>,
    pub(super) written: Vec<Written>,
}

pub(super) struct Probe {
    shared: Arc<Shared>,
    tasks: Vec<JoinHandle<()>>,
}

struct Shared {
    scope: Scope,
    urls: Vec<String>,
    seed: u64,
    start: Instant,
    next_key: AtomicU32,
    /// A counter that makes clients reconnect when it changes, and stop when it is [`STOPPED`].
    generation: AtomicU32,
    samples: Mutex<Samples>,
}

const STOPPED: u32 = u32::MAX;

impl Probe {
    pub(super) fn new(scope: Scope, urls: Vec<String>, seed: u64, start: Instant) -> Probe {
        let samples = Samples {
            clients: CLIENTS.max(urls.len()),
            ..Samples::default()
        };
        let shared = Shared {
            scope,
            urls,
            seed,
            start,
            next_key: AtomicU32::new(0),
            generation: AtomicU32::new(0),
            samples: Mutex::new(samples),
        };
        Probe {
            shared: Arc::new(shared),
            tasks: Vec::new(),
        }
    }

    pub(super) fn scope(&self) -> &Scope {
        &self.shared.scope
    }

    /// Opens a new connection to the route or a node.
    pub(super) fn connect(&self, url: &str) -> Result<Connection> {
        Ok(Connection::within(self.scope(), 0, url, ATTEMPT_TIMEOUT)?)
    }

    /// Performs one write that is not measured.
    pub(super) async fn write_once(&self, connection: &Connection) -> CallResult<Written> {
        let content = self.shared.next_content();
        limited(self.shared.write(connection, content, &mut 0)).await
    }

    pub(super) fn start(&mut self, runtime: &Runtime) {
        let clients = self.shared.samples.lock().clients;
        // The total rate does not depend on the number of clients.
        let step = INTERVAL / CLIENTS as u32;
        for (half, kind) in [Kind::Write, Kind::Read].into_iter().enumerate() {
            for number in 0..clients {
                let client = Client::new(self.shared.clone(), kind, number);
                // Start the clients in sequence, so that a round-robin balancer spreads each kind
                // evenly.
                let delay = step * (half * clients + number) as u32;
                let running = client.run(delay, step * clients as u32);
                self.tasks.push(runtime.spawn(running));
            }
        }
    }

    /// Makes all clients reconnect. Otherwise none would use a node that an earlier fault has hit.
    pub(super) fn reconnect(&self) {
        self.shared.generation.fetch_add(1, Relaxed);
    }

    /// Returns `true` if every client has completed an operation since `since_ms`.
    pub(super) fn has_succeeded_since(&self, since_ms: u64) -> bool {
        let samples = self.shared.samples.lock();
        let recent = samples.operations.iter().rev();
        let recent = recent.take_while(|operation| operation.end_ms >= since_ms);
        let mut seen = vec![[false; 2]; samples.clients];
        for operation in recent.filter(|operation| operation.has_succeeded) {
            seen[operation.client][operation.kind as usize] = true;
        }
        seen.iter().all(|kinds| *kinds == [true; 2])
    }

    /// Waits for the attempts in flight, so that no push arrives after the cleanup.
    pub(super) async fn stop(&mut self) {
        self.shared.generation.store(STOPPED, Relaxed);
        for task in self.tasks.drain(..) {
            task.await.expect("clients do not panic");
        }
    }

    pub(super) fn written(&self) -> Vec<Written> {
        self.shared.samples.lock().written.clone()
    }

    pub(super) fn samples(&self) -> Samples {
        self.shared.samples.lock().clone()
    }
}

/// Reads a write back. NOT_FOUND and DATA_LOSS mean that it is lost.
pub(super) async fn read(connection: &Connection, written: &Written) -> CallResult<()> {
    limited(read_counting(connection, written, &mut 0)).await
}

async fn read_counting(
    connection: &Connection,
    written: &Written,
    requests: &mut u64,
) -> CallResult<()> {
    *requests += 1;
    verify::ref_target(connection, &written.uri, written.blob).await?;
    *requests += 1;
    verify::whole(connection, written.blob).await.map(drop)
}

/// Limits a whole attempt, because a channel's own timeout ends with the response headers.
async fn limited<T>(attempt: impl Future<Output = CallResult<T>>) -> CallResult<T> {
    let late = |_| Err(CallError::from(&Status::deadline_exceeded("no response")));
    timeout(ATTEMPT_TIMEOUT, attempt).await.unwrap_or_else(late)
}

impl Shared {
    fn now_ms(&self) -> u64 {
        self.start.elapsed().as_millis() as u64
    }

    fn next_content(&self) -> Content {
        let key = self.next_key.fetch_add(1, Relaxed);
        let is_large = key.is_multiple_of(LARGE_EVERY);
        Content {
            seed: self.seed,
            key,
            value: 1,
            length: if is_large { LARGE_BYTES } else { SMALL_BYTES },
        }
    }

    async fn write(
        &self,
        connection: &Connection,
        content: Content,
        requests: &mut u64,
    ) -> CallResult<Written> {
        *requests += 1;
        let blob = connection.upload_streamed(content.bytes().into()).await?;
        *requests += 1;
        let uri = format!("urn:weir:rehearsal:{}", content.key);
        connection.push(&uri, blob).await?;
        let at_ms = self.now_ms();
        let written = Written { uri, blob, at_ms };
        self.samples.lock().written.push(written.clone());
        Ok(written)
    }

    fn recent_write(&self) -> Written {
        let written = &self.samples.lock().written;
        // The list is never empty, because the initial check of the addresses has added a write.
        let from = written.len().saturating_sub(RECENT);
        written[rand::random_range(from..written.len())].clone()
    }
}
