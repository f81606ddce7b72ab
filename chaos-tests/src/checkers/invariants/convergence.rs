//! Convergence after faults: the cluster becomes healthy by itself, and its status reports that.
//!
//! Source: P2 (the cluster returns to R copies by itself), P9 (membership changes complete), P12
//! (every degraded guarantee is reported; here, there must be none).

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use super::{request_scrub, status, texts, wait_for_status};
use crate::harness::wait::until;

/// Prefixes of warnings that result from the zones of nodes and the sizes of their volumes. These
/// are not faults, and they do not heal.
const PERMANENT_WARNINGS: [&str; 2] = ["copies share zones", "older blobs have fewer"];

/// Fails unless a status describes a healthy cluster: there is a leader, every member is up and
/// uses its volume, there is one epoch, every slot has its owners, no data is left to move, and no
/// guarantee is degraded. Use it for an operator's cluster, whose nodes may also share machines.
pub fn settled(status: &Value) -> Result<()> {
    let permanent = [&PERMANENT_WARNINGS[..], &["copies share "]].concat();
    settled_ignoring(&permanent, status, Duration::MAX)
}

/// Like [`settled`], but for a cluster of the harness. It also fails if a node's last repair
/// comparison is older than `age`.
pub fn settled_within(status: &Value, age: Duration) -> Result<()> {
    settled_ignoring(&PERMANENT_WARNINGS, status, age)
}

fn settled_ignoring(permanent: &[&str], status: &Value, age: Duration) -> Result<()> {
    let heals = |text: &&str| !permanent.iter().any(|start| text.starts_with(start));
    let mut problems: Vec<String> = texts(status, "weaker")
        .into_iter()
        .filter(heals)
        .map(String::from)
        .collect();
    if status["leader"].as_str().is_none() {
        problems.push("there is no leader".into());
    }
    for (name, what) in [
        ("under_replicated", "slots are under-replicated"),
        ("older_epochs", "older epochs are still active"),
    ] {
        match status[name].as_u64() {
            Some(0) => {}
            Some(count) => problems.push(format!("{count} {what}")),
            None => problems.push(format!("the status has no {name}")),
        }
    }
    let nodes = status["nodes"].as_array().map_or(&[][..], Vec::as_slice);
    if nodes.is_empty() {
        problems.push("there are no nodes".into());
    }
    for node in nodes {
        let name = node["name"].as_str().unwrap_or("a node");
        let state = node["state"].as_str();
        let volume = node["volume"].as_str();
        // A drained member stays in the state `draining` until the drain is cancelled or the member
        // is removed.
        let drained = state == Some("draining") && node["slots"].as_u64() == Some(0);
        if state != Some("active") && !drained {
            problems.push(format!("{name} is {state:?}"));
        }
        if volume != Some("ok") {
            problems.push(format!("the volume of {name} is {volume:?}"));
        }
    }
    for node in nodes {
        problems.extend(unfinished_repair(node, &status["epoch"]));
        let name = node["name"].as_str().unwrap_or("a node");
        let look_age_ms = node["repair"]["look_age_ms"].as_u64().unwrap_or(0);
        if u128::from(look_age_ms) > age.as_millis() {
            problems.push(format!(
                "{name} last compared its copies {look_age_ms} ms ago"
            ));
        }
    }
    if !problems.is_empty() {
        bail!("{}", problems.join("; "));
    }
    Ok(())
}

/// Describes the unfinished repair work that a node reports, if any. A node of an older version
/// reports nothing, and is assumed to have finished.
fn unfinished_repair(node: &Value, epoch: &Value) -> Option<String> {
    let repair = &node["repair"];
    if repair.is_null() {
        return None;
    }
    let is_zero = |name: &str| repair[name].as_u64() == Some(0);
    let done = repair["settled"].as_bool() == Some(true)
        && &repair["settled_epoch"] == epoch
        && is_zero("lacking_blobs")
        && is_zero("surplus_blobs");
    let name = node["name"].as_str().unwrap_or("a node");
    (!done).then(|| format!("{name} is not repaired: {repair}"))
}

/// Waits until the status of every node describes a healthy cluster.
pub fn wait(admins: &[String], limit: Duration) -> Result<()> {
    wait_for_status(admins, "to settle", limit, |status, _| settled(status))
}

/// Waits until the status of every node describes a healthy cluster, based on repair comparisons
/// that started after this call. Older comparisons may have missed the clients' last writes.
pub(crate) fn wait_after_new_comparison(admins: &[String], limit: Duration) -> Result<()> {
    let started = request_comparison(admins, limit)?;
    let what = "to settle after a new repair comparison";
    wait_for_status(admins, what, limit, |status, requested_at| {
        settled_within(status, requested_at.saturating_duration_since(started))
    })
}

/// Waits until every node has finished another scrub.
pub(crate) fn wait_verified(admins: &[String], limit: Duration) -> Result<()> {
    let admin = admins.first().context("there is no admin port to query")?;
    let before = scrub_passes(&status(admin)?);
    request_comparison(admins, limit)?;
    wait_for_status(admins, "to have verified all copies", limit, |status, _| {
        let now = scrub_passes(status);
        let is_done = now.iter().zip(&before).all(|(now, before)| now > before);
        ensure!(is_done, "passes were {before:?} and are {now:?}");
        Ok(())
    })
}

/// Requests that all nodes compare their copies now. Returns the time of the request.
fn request_comparison(admins: &[String], limit: Duration) -> Result<Instant> {
    until("a node to accept the scrub request", limit, || {
        let started = Instant::now();
        let is_accepted = admins.iter().any(|admin| request_scrub(admin).is_ok());
        Ok(is_accepted.then_some(started))
    })
}

/// Returns the number of completed scrubs of each node, ordered by node name.
fn scrub_passes(status: &Value) -> Vec<u64> {
    let nodes = status["nodes"].as_array().map_or(&[][..], Vec::as_slice);
    let scrub_passes = nodes.iter().map(|node| node["scrub"]["passes"].as_u64());
    scrub_passes.map(|count| count.unwrap_or(0)).collect()
}
