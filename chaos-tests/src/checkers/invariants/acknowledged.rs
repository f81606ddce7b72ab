//! Checks the acknowledged blobs and refs of one load through one node.
//!
//! Source: P1 (OK means durable), P6 (present is readable), P7 (complete or absent).

use std::time::Duration;

use anyhow::{Result, ensure};

use super::{complete, durable, present};
use crate::{
    checkers::{history::ABSENT, oracle::available},
    harness::wait::until,
    workloads::load::{LoadResult, ledger},
};

/// How long transient errors are retried. Nodes may still be recovering or electing a leader.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// The approximate number of blobs that are also read in ranges.
const RANGE_READ_BLOBS: usize = 64;

/// Fails unless the node at a URL serves every acknowledged blob, reports it as present, and finds
/// every ref by each of its URIs with its whole closure.
pub fn check(done: &LoadResult, url: &str) -> Result<()> {
    done.ensure_passed()?;
    let urls = [url.to_owned()];
    let entries = done.ledger.entries();
    let blobs = ledger::blobs(&entries);
    let depth = durable::Depth {
        seed: 0,
        range_read_interval: blobs.len().div_ceil(RANGE_READ_BLOBS),
        retry_timeout: RETRY_TIMEOUT,
    };
    durable::check(&urls, &blobs, depth)?;
    until(
        format!("{url} to report all blobs as present"),
        RETRY_TIMEOUT,
        || {
            let found = present(url, &blobs);
            let has_all = found.is_ok_and(|found| found.len() == blobs.len());
            Ok(has_all.then_some(()))
        },
    )?;
    let mut history = done.history.clone();
    history.extend(complete::check(&urls, &entries, done.clock, RETRY_TIMEOUT)?);
    available::check(&history).ensure_passed()
}

/// Fails if the node at a URL, which belongs to another cluster, has any ref or blob of the load.
pub fn check_absent(done: &LoadResult, url: &str) -> Result<()> {
    let entries = done.ledger.entries();
    let urls = [url.to_owned()];
    let mut refs = complete::check(&urls, &entries, done.clock, RETRY_TIMEOUT)?;
    refs.retain(|read| read.value != ABSENT);
    let mut blobs = present(url, &ledger::blobs(&entries))?;
    // The empty blob is present everywhere.
    blobs.retain(|name| name.size > 0);
    let refs = refs.len();
    let blobs = blobs.len();
    ensure!(
        refs + blobs == 0,
        "{url} has {refs} refs and {blobs} blobs of another cluster"
    );
    Ok(())
}
