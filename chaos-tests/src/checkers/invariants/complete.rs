//! Completeness of visible refs: every node serves each ref's blob and, for an artifact, its log,
//! its directories and their files.
//!
//! Source: P7 (complete or absent). A ref may be absent or stale. Each read is therefore returned
//! as an operation, which an oracle can check against the whole history.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Result, bail};
use futures::{StreamExt, stream};

use super::{node, with_retries};
use crate::{
    checkers::history::{ABSENT, Clock, Kind, Operation, Outcome},
    harness::runtime::single_threaded,
    workloads::load::{
        Scope, closure,
        connection::Connection,
        ledger::{Acknowledged, Entry},
    },
};

/// The process number of reads by this checker, as opposed to reads by a load's clients.
pub(crate) const CHECKER_PROCESS: u32 = u32::MAX;

/// The number of refs that are read concurrently through one node.
const MAX_CONCURRENT_READS: usize = 8;

/// The maximum number of broken refs that an error lists.
const MAX_LISTED: usize = 8;

/// Reads every acknowledged ref and its whole closure, by each of its URIs and through each node.
pub fn check(
    urls: &[String],
    entries: &[Entry],
    clock: Clock,
    retry_timeout: Duration,
) -> Result<Vec<Operation>> {
    check_within(&Scope::default(), urls, entries, clock, retry_timeout)
}

/// Like [`check`], but uses the credentials and the instance of a scope.
pub(crate) fn check_within(
    scope: &Scope,
    urls: &[String],
    entries: &[Entry],
    clock: Clock,
    retry_timeout: Duration,
) -> Result<Vec<Operation>> {
    let mut refs: BTreeMap<u32, &[String]> = BTreeMap::new();
    for entry in entries {
        if let Acknowledged::Ref { key, uris, .. } = &entry.what {
            refs.insert(*key, uris);
        }
    }
    let runtime = single_threaded()?;
    let mut reads = Vec::new();
    let mut broken = Vec::new();
    for (number, url) in urls.iter().enumerate() {
        runtime.block_on(async {
            let node = &node(scope, number, url, clock)?;
            let requests = refs.iter().flat_map(|(key, uris)| {
                let uris = uris.iter().enumerate();
                uris.map(move |(uri, text)| (*key, uri as u8, text))
            });
            let mut responses = stream::iter(requests)
                .map(|(key, uri, text)| async move {
                    let read = read(node, key, text, retry_timeout).await;
                    let read = read.map(|read| Operation { uri, ..read });
                    read.map_err(|reason| format!("{text} at {url}: {reason}"))
                })
                .buffer_unordered(MAX_CONCURRENT_READS);
            while let Some(response) = responses.next().await {
                match response {
                    Ok(read) => reads.push(read),
                    Err(reason) => broken.push(reason),
                }
            }
            anyhow::Ok(())
        })?;
    }
    if !broken.is_empty() {
        let listed: Vec<_> = broken.iter().take(MAX_LISTED).cloned().collect();
        bail!(
            "{} refs are incomplete\n{}",
            broken.len(),
            listed.join("\n")
        );
    }
    Ok(reads)
}

async fn read(
    node: &Connection,
    key: u32,
    uri: &str,
    retry_timeout: Duration,
) -> std::result::Result<Operation, String> {
    let uris = [uri.to_owned()];
    let found = with_retries(retry_timeout, || async {
        let start = node.clock.now();
        let found = node.fetch_blob(&uris).await?;
        Ok((start, node.clock.now(), found.1))
    });
    // A miss may follow retries. It is timed from before the first attempt, which can only make the
    // oracle more lenient.
    let before = node.clock.now();
    let (start, end, value) = match found.await {
        Ok((start, end, blob)) => {
            let walk = with_retries(retry_timeout, || closure::walk(node, blob)).await;
            let walked = walk.map_err(|error| error.to_string())?;
            if walked.key != key {
                return Err(format!("it points to a blob of key {}", walked.key));
            }
            (start, end, walked.value)
        }
        Err(error) if error.is_absence() => (before, node.clock.now(), ABSENT),
        Err(error) => return Err(error.to_string()),
    };
    Ok(Operation {
        process: CHECKER_PROCESS,
        key,
        kind: Kind::Read,
        outcome: Outcome::Ok,
        node: node.number,
        uri: 0,
        start,
        end,
        value,
    })
}
