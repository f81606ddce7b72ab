//! Reads all acknowledged writes back through every node.

use std::time::Duration;

use anyhow::Result;
use serde_json::json;

use super::{cluster_under_test::ClusterUnderTest, execute::note, report::Report};
use crate::{
    checkers::{
        history::{ABSENT, Clock, Operation},
        invariants::{complete, durable},
    },
    workloads::load::ledger::{self, Entry},
};

/// Time for which temporary failures are retried.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum duration of a read-back. A lease that ends within this time may expire during it.
const MAX_DURATION: Duration = Duration::from_secs(30);

/// Approximate number of blobs that also get partial reads, one call each. The other blobs are read
/// whole, in batches.
const PARTIALLY_READ_BLOBS: usize = 64;

/// Removes and returns the entries whose lease has ended, or may end during the read-back. Without
/// a lease, entries never expire.
pub(super) fn ended(entries: &mut Vec<Entry>, lease: Option<Duration>, clock: Clock) -> Vec<Entry> {
    let Some(lease) = lease else {
        return Vec::new();
    };
    let until = clock.now() + MAX_DURATION.as_micros() as u64;
    let has_ended = |entry: &mut Entry| entry.at + lease.as_micros() as u64 <= until;
    entries.extract_if(.., has_ended).collect()
}

/// Reads all acknowledged blobs and refs back. Returns the reads of refs.
pub(super) fn all(
    cluster: &dyn ClusterUnderTest,
    seed: u64,
    acknowledged: &[Entry],
    clock: Clock,
    report: &mut Report,
) -> Result<Vec<Operation>> {
    let _inside = cluster.enter()?;
    let names = ledger::blobs(acknowledged);
    let depth = durable::Depth {
        seed,
        range_read_interval: names.len().div_ceil(PARTIALLY_READ_BLOBS),
        retry_timeout: RETRY_TIMEOUT,
    };
    match durable::check_within(cluster.clients().scope(), &cluster.urls(), &names, depth) {
        Ok(reads) => report.reads += reads as u64,
        Err(error) => note(report, "durable", Err(error)),
    }
    walk(cluster, acknowledged, clock, report)
}

/// Fails unless each ref whose lease has [`ended`] is either complete or absent: once its blobs are
/// evicted, the ref must be gone too. Returns the reads of the refs that still exist.
pub(super) fn complete_or_absent(
    cluster: &dyn ClusterUnderTest,
    ended: &[Entry],
    clock: Clock,
    report: &mut Report,
) -> Result<Vec<Operation>> {
    if ended.is_empty() {
        return Ok(Vec::new());
    }
    let _inside = cluster.enter()?;
    let mut read = walk(cluster, ended, clock, report)?;
    let total = read.len();
    read.retain(|read| read.value != ABSENT);
    let counts = json!({"reads": total, "whole": read.len()});
    cluster.note("read after the leases", counts);
    Ok(read)
}

/// Reads each ref with its closure. Fails if a closure is incomplete.
fn walk(
    cluster: &dyn ClusterUnderTest,
    entries: &[Entry],
    clock: Clock,
    report: &mut Report,
) -> Result<Vec<Operation>> {
    let nodes = cluster.clients();
    let urls = cluster.urls();
    let read = complete::check_within(nodes.scope(), &urls, entries, clock, RETRY_TIMEOUT)?;
    report.reads += read.len() as u64;
    Ok(read)
}
