//! Durability of acknowledged blobs: every blob is read back from every node, in full and in
//! ranges.
//!
//! Source: P1 (OK means durable), P2 (no blob is lost with R-1 owners, a volume or a zone), P5
//! (only verified bytes are served, including in ranges).

use std::{sync::Arc, time::Duration};

use anyhow::{Result, anyhow, bail};
use bytes::Bytes;
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use tokio::task::JoinSet;

use super::{node, with_retries};
use crate::{
    checkers::history::Clock,
    harness::runtime::single_threaded,
    workloads::load::{
        Scope,
        connection::{BATCH_BYTES, Connection},
        content::Digest,
        verify::{self, SMALL_BYTES},
    },
};

/// The number of groups that are read concurrently from one node.
const MAX_CONCURRENT_GROUPS: usize = 4;

/// The maximum number of blobs in a group.
const MAX_GROUP_BLOBS: usize = 256;

/// The number of ranges of a blob that are read in addition to the full blob.
const RANGES_PER_BLOB: usize = 2;

/// The maximum number of lost blobs that an error lists.
const MAX_LISTED: usize = 8;

/// How thoroughly the blobs are read.
#[derive(Clone, Copy, Debug)]
pub struct Depth {
    /// The seed for choosing ranges.
    pub seed: u64,
    /// Ranges are read from one in this many blobs; 1 means from every blob.
    pub range_read_interval: usize,
    /// How long each request is retried while it fails with a transient error.
    pub retry_timeout: Duration,
}

/// Fails unless every node serves every blob. Returns the number of reads.
pub fn check(urls: &[String], blobs: &[Digest], depth: Depth) -> Result<usize> {
    check_within(&Scope::default(), urls, blobs, depth)
}

/// Like [`check`], but uses the credentials and the instance of a scope.
pub(crate) fn check_within(
    scope: &Scope,
    urls: &[String],
    blobs: &[Digest],
    depth: Depth,
) -> Result<usize> {
    let runtime = single_threaded()?;
    let mut reads = 0;
    for (number, url) in urls.iter().enumerate() {
        let (done, lost) = runtime.block_on(check_node(scope, number, url, blobs, depth))?;
        reads += done;
        if !lost.is_empty() {
            let listed: Vec<_> = lost.iter().take(MAX_LISTED).cloned().collect();
            bail!(
                "{} of {} acknowledged blobs could not be read back from {url}\n{}",
                lost.len(),
                blobs.len(),
                listed.join("\n")
            );
        }
    }
    Ok(reads)
}

async fn check_node(
    scope: &Scope,
    number: usize,
    url: &str,
    blobs: &[Digest],
    depth: Depth,
) -> Result<(usize, Vec<String>)> {
    let node = Arc::new(node(scope, number, url, Clock::start())?);
    let mut left = groups(blobs).into_iter();
    let mut running = JoinSet::new();
    let mut reads = 0;
    let mut lost = Vec::new();
    loop {
        while running.len() < MAX_CONCURRENT_GROUPS
            && let Some(group) = left.next()
        {
            let node = node.clone();
            running.spawn(async move { check_group(&node, &group, depth).await });
        }
        let Some(ended) = running.join_next().await else {
            return Ok((reads, lost));
        };
        let (done, group_lost) = ended.map_err(|error| anyhow!("a reader panicked: {error}"))?;
        reads += done;
        lost.extend(group_lost);
    }
}

/// Splits blobs into groups. Small blobs are batched up to the size of one message, and each large
/// blob forms its own group.
fn groups(blobs: &[Digest]) -> Vec<Vec<Digest>> {
    let mut groups = Vec::new();
    let mut group = Vec::new();
    let mut bytes = 0;
    for name in blobs {
        if name.size > SMALL_BYTES {
            groups.push(vec![*name]);
            continue;
        }
        if bytes + name.size > BATCH_BYTES || group.len() >= MAX_GROUP_BLOBS {
            groups.push(std::mem::take(&mut group));
            bytes = 0;
        }
        group.push(*name);
        bytes += name.size;
    }
    if !group.is_empty() {
        groups.push(group);
    }
    groups
}

async fn check_group(node: &Connection, group: &[Digest], depth: Depth) -> (usize, Vec<String>) {
    let mut reads = 0;
    let mut lost = Vec::new();
    // The group is read in one batch. Blobs that the batch does not return are read individually.
    let batch = match group {
        [name] if name.size > SMALL_BYTES => Vec::new(),
        group => node.batch_read(group).await.unwrap_or_default(),
    };
    let mut batch = batch.into_iter();
    for name in group {
        reads += 1;
        let batched = batch.next().and_then(Result::ok);
        let whole = match batched.filter(|bytes| Digest::of(bytes) == *name) {
            Some(bytes) => Ok(bytes),
            None => with_retries(depth.retry_timeout, || verify::whole(node, *name)).await,
        };
        let outcome = match whole {
            Ok(whole) => check_ranges(node, *name, &whole, depth, &mut reads).await,
            Err(rejection) => Err(rejection),
        };
        if let Err(rejection) = outcome {
            lost.push(format!("{name}: {rejection}"));
        }
    }
    (reads, lost)
}

async fn check_ranges(
    node: &Connection,
    name: Digest,
    whole: &Bytes,
    depth: Depth,
    reads: &mut usize,
) -> crate::workloads::load::connection::CallResult<()> {
    let first = name
        .hash
        .iter()
        .fold(0_u64, |first, byte| first.rotate_left(8) ^ u64::from(*byte));
    let mut rng = SmallRng::seed_from_u64(depth.seed ^ first);
    if whole.is_empty() || rng.random_range(0..depth.range_read_interval.max(1)) > 0 {
        return Ok(());
    }
    for _ in 0..RANGES_PER_BLOB {
        let from = rng.random_range(0..whole.len());
        let to = from + rng.random_range(1..=whole.len() - from);
        let range = from as u64..to as u64;
        let expected = &whole[from..to];
        *reads += 1;
        with_retries(depth.retry_timeout, || {
            verify::part(node, name, range.clone(), expected)
        })
        .await?;
    }
    Ok(())
}
