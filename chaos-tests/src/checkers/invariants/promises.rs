//! Promises of one load, checked through one node: its acknowledged blobs and refs.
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

/// Time for retries while the answer is "not now": nodes may still recover and elect.
const PATIENCE: Duration = Duration::from_secs(60);

/// Parts are read of about so many blobs besides the whole.
const IN_PARTS: usize = 64;

/// Insists that the node at a URL reads every acknowledged blob, calls it present, and
/// finds every ref by each of its URIs, with all that it needs.
pub fn check(done: &LoadResult, url: &str) -> Result<()> {
    done.insist()?;
    let urls = [url.to_owned()];
    let entries = done.ledger.entries();
    let blobs = ledger::blobs(&entries);
    let depth = durable::Depth {
        seed: 0,
        parts_every: blobs.len().div_ceil(IN_PARTS),
        patience: PATIENCE,
    };
    durable::check(&urls, &blobs, depth)?;
    until(format!("{url} to call all present"), PATIENCE, || {
        let found = present(url, &blobs);
        let are_all = found.is_ok_and(|found| found.len() == blobs.len());
        Ok(are_all.then_some(()))
    })?;
    let mut history = done.history.clone();
    history.extend(complete::check(&urls, &entries, done.clock, PATIENCE)?);
    available::check(&history).insist()
}

/// Insists that the node at a URL, of another cluster, knows none of it.
pub fn check_absent(done: &LoadResult, url: &str) -> Result<()> {
    let entries = done.ledger.entries();
    let urls = [url.to_owned()];
    let mut refs = complete::check(&urls, &entries, done.clock, PATIENCE)?;
    refs.retain(|read| read.value != ABSENT);
    let mut blobs = present(url, &ledger::blobs(&entries))?;
    // The empty blob is present everywhere.
    blobs.retain(|name| name.size > 0);
    let (refs, blobs) = (refs.len(), blobs.len());
    ensure!(
        refs + blobs == 0,
        "{url} knows {refs} refs and {blobs} blobs of another cluster"
    );
    Ok(())
}
