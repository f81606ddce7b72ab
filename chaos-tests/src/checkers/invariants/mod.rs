//! Invariants: promises that are checked on a cluster after the faults, and some while
//! they last. One promise a file; each says where it is promised.
//!
//! ```text
//!  durable        P1, P2, P3   acknowledged blobs are read back from every node
//!  complete       P7           the closure of a visible ref is there
//!  promises       P1, P6, P7   both, of one load through one node
//!  replicas       P2           as many copies as wanted, on their owners
//!  availability   P4, P8       longest outage, and share of answered calls
//!  pace           P1, P3       throughput while one node is slow
//!  bounds         P11          memory, files and threads of the nodes
//!  levels         P11          files, threads and disk space stop growing in a long run
//!  convergence    P2, P9       the cluster is whole again, and says so
//!  agreement      P4, P9       all nodes have applied the same state
//!  honesty        P12          the status named whatever was broken
//!  logs           P10, P12     no panic, no error that nothing explains
//! ```
//!
//! Checks that ask nodes have a time limit of their own, ask again while the
//! answer is "not now", and say what they waited for.

pub mod agreement;
pub mod availability;
pub mod bounds;
pub mod complete;
pub mod convergence;
pub mod durable;
pub mod honesty;
pub mod levels;
pub mod logs;
pub mod pace;
pub mod promises;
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
        connection::{self, Answer, Connection},
        content::Digest,
        refusal::Refusal,
    },
};

/// Longest single call of a check.
const CALL_LIMIT: Duration = Duration::from_secs(20);

/// Pause between two retries.
const REST: Duration = Duration::from_millis(100);

/// Pause between two requests for a status, which ask every node.
const STATUS_REST: Duration = Duration::from_millis(200);

/// Timeout of an admin port.
const STATUS_LIMIT: Duration = Duration::from_secs(10);

/// A connection to the node at a URL, made on the runtime that this is called
/// on.
fn node(scope: &Scope, number: usize, url: &str, clock: Clock) -> Result<Connection> {
    let node = Connection::within(scope, number as u16, url, CALL_LIMIT);
    let mut node = node.with_context(|| format!("no URL: {url}"))?;
    node.clock = clock;
    Ok(node)
}

/// Calls again while the outcome is unknown, up to a limit. Calls of checks
/// change nothing, so that this is safe.
async fn patiently<T, F: Future<Output = Answer<T>>>(
    limit: Duration,
    mut call: impl FnMut() -> F,
) -> Answer<T> {
    let start = Instant::now();
    loop {
        match call().await {
            Err(Refusal {
                outcome: Outcome::Unknown,
                ..
            }) if start.elapsed() < limit => tokio::time::sleep(REST).await,
            other => return other,
        }
    }
}

/// Status document of the cluster from the node behind an admin port, as `weir status
/// --json` prints it.
pub fn status(admin: &str) -> Result<Value> {
    let url = admin.to_owned();
    let ask = async move {
        let channel = connection::channel(&url, STATUS_LIMIT)?;
        let answer = AdminClient::new(channel).status(StatusRequest {}).await?;
        anyhow::Ok(serde_json::from_str(&answer.into_inner().json)?)
    };
    single_threaded()?
        .block_on(ask)
        .map_err(|error| anyhow!("status of {admin}: {error:#}"))
}

/// Has every node of the cluster behind an admin port scrub its volume, and compare its
/// copies with those of the others now.
fn look_anew(admin: &str) -> Result<()> {
    let url = admin.to_owned();
    let order = async move {
        let channel = connection::channel(&url, STATUS_LIMIT)?;
        let all = ScrubNodesRequest::default();
        AdminClient::new(channel).scrub(all).await?;
        anyhow::Ok(())
    };
    single_threaded()?
        .block_on(order)
        .map_err(|error| anyhow!("an order to {admin}: {error:#}"))
}

/// Waits until the status of each of these nodes passes a check, which also gets the
/// time of the request; the error has the last complaint of the check.
fn wait_until_said(
    admins: &[String],
    what: &str,
    limit: Duration,
    check: impl Fn(&Value, Instant) -> Result<()>,
) -> Result<()> {
    for admin in admins {
        let mut last = String::new();
        let waited = until(format!("{admin} {what}"), limit, || {
            let asked = Instant::now();
            let told = status(admin).and_then(|status| check(&status, asked));
            Ok(match told {
                Ok(()) => Some(()),
                Err(open) => {
                    last = format!("{open:#}");
                    thread::sleep(STATUS_REST);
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

/// The blobs among these that the node at a URL calls present: from then on they are
/// readable though one node is lost.
pub fn present(url: &str, names: &[Digest]) -> Result<Vec<Digest>> {
    single_threaded()?.block_on(async {
        let node = node(&Scope::default(), 0, url, Clock::start())?;
        let missing = node.find_missing(names).await;
        let missing = missing.map_err(|refusal| anyhow!("{url}: {refusal}"))?;
        let is_there = |name: &&Digest| !missing.contains(name);
        Ok(names.iter().filter(is_there).copied().collect())
    })
}

/// The texts of an array of the status.
fn texts<'a>(status: &'a Value, name: &str) -> Vec<&'a str> {
    let array = status[name].as_array().map_or(&[][..], Vec::as_slice);
    array.iter().filter_map(Value::as_str).collect()
}
