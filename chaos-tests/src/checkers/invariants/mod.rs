//! Invariants: guarantees that are checked on a cluster after the faults, and in some cases during
//! them. Each file checks one invariant and names the guarantees that it comes from.
//!
//! ```text
//!  durable        P1, P2, P3   acknowledged blobs are read back from every node
//!  complete       P7           the closure of a visible ref is present
//!  acknowledged   P1, P6, P7   both of the above, for one load through one node
//!  replicas       P2           every blob is on exactly its owners
//!  availability   P2, P4       longest outage, and success rate of requests
//!  pace           P1, P3       throughput while one node is slow
//!  bounds         P11          memory, files and threads of the nodes
//!  levels         P11          files, threads and disk space stop growing in a long run
//!  convergence    P2, P9       the cluster is healthy again, and reports that
//!  agreement      P4, P9       all nodes have applied the same state
//!  honesty        P12          the status reports every injected fault
//!  logs           P10, P12     no panics and no unexplained errors
//! ```
//!
//! Checks that query nodes have their own timeout, retry transient errors, and report what they
//! were waiting for.

pub mod acknowledged;
pub mod agreement;
pub mod availability;
pub mod bounds;
pub mod complete;
pub mod convergence;
pub mod durable;
pub mod heap;
pub mod honesty;
pub mod levels;
pub mod logs;
pub mod pace;
pub mod replicas;

use std::{
    future::Future,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, bail};
use serde_json::Value;
use weir_proto::cluster::{ScrubNodesRequest, StatusRequest, admin_client::AdminClient};

use crate::{
    checkers::history::{Clock, Outcome},
    harness::{runtime::single_threaded, wait::until},
    workloads::load::{
        Scope,
        call_error::CallError,
        connection::{self, CallResult, Connection},
        content::Digest,
    },
};

/// The timeout of a single request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Pause between two retries.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Pause between two status requests, each of which queries every node.
const STATUS_INTERVAL: Duration = Duration::from_millis(200);

/// The timeout of a request to an admin port.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns a connection to the node at a URL. The connection is bound to the current runtime.
fn node(scope: &Scope, number: usize, url: &str, clock: Clock) -> Result<Connection> {
    let node = Connection::within(scope, number as u16, url, REQUEST_TIMEOUT);
    let mut node = node.with_context(|| format!("invalid URL: {url}"))?;
    node.clock = clock;
    Ok(node)
}

/// Retries a request while its outcome is unknown, until `limit` has passed. This is safe because
/// checks only read.
async fn with_retries<T, F: Future<Output = CallResult<T>>>(
    limit: Duration,
    mut call: impl FnMut() -> F,
) -> CallResult<T> {
    let start = Instant::now();
    loop {
        match call().await {
            Err(CallError {
                outcome: Outcome::Unknown,
                ..
            }) if start.elapsed() < limit => tokio::time::sleep(RETRY_INTERVAL).await,
            other => return other,
        }
    }
}

/// Returns the cluster's status from the node at an admin port, as `weir status --json` prints it.
pub fn status(admin: &str) -> Result<Value> {
    let url = admin.to_owned();
    let request = async move {
        let channel = connection::channel(&url, ADMIN_TIMEOUT)?;
        let response = AdminClient::new(channel).status(StatusRequest {}).await?;
        anyhow::Ok(serde_json::from_str(&response.into_inner().json)?)
    };
    single_threaded()?
        .block_on(request)
        .map_err(|error| anyhow!("status of {admin}: {error:#}"))
}

/// Requests through an admin port that every node scrubs its volume and compares its copies with
/// those of the other nodes now.
fn request_scrub(admin: &str) -> Result<()> {
    let url = admin.to_owned();
    let request = async move {
        let channel = connection::channel(&url, ADMIN_TIMEOUT)?;
        let all = ScrubNodesRequest::default();
        AdminClient::new(channel).scrub(all).await?;
        anyhow::Ok(())
    };
    single_threaded()?
        .block_on(request)
        .map_err(|error| anyhow!("scrub request to {admin}: {error:#}"))
}

/// Waits until the status of each node passes `check`, which also receives the time of the request.
/// On a timeout, the error includes the last failure of `check`.
fn wait_for_status(
    admins: &[String],
    what: &str,
    limit: Duration,
    check: impl Fn(&Value, Instant) -> Result<()>,
) -> Result<()> {
    for admin in admins {
        let mut last = String::new();
        let waited = until(format!("{admin} {what}"), limit, || {
            let requested_at = Instant::now();
            let result = status(admin).and_then(|status| check(&status, requested_at));
            Ok(match result {
                Ok(()) => Some(()),
                Err(problem) => {
                    last = format!("{problem:#}");
                    thread::sleep(STATUS_INTERVAL);
                    None
                }
            })
        });
        if let Err(error) = waited {
            bail!("{error}: {last}");
        }
    }
    Ok(())
}

/// Returns those of `names` that the node at a URL reports as present. From then on, they must be
/// readable even if one node is lost.
pub fn present(url: &str, names: &[Digest]) -> Result<Vec<Digest>> {
    single_threaded()?.block_on(async {
        let node = node(&Scope::default(), 0, url, Clock::start())?;
        let missing = node.find_missing(names).await;
        let missing = missing.map_err(|rejection| anyhow!("{url}: {rejection}"))?;
        let is_present = |name: &&Digest| !missing.contains(name);
        Ok(names.iter().filter(is_present).copied().collect())
    })
}

/// Returns the strings in an array field of the status.
fn texts<'a>(status: &'a Value, name: &str) -> Vec<&'a str> {
    let array = status[name].as_array().map_or(&[][..], Vec::as_slice);
    array.iter().filter_map(Value::as_str).collect()
}
