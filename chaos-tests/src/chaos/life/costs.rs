//! Measures the hit rate and resource usage of a cluster at the end of each year, and checks them.

use std::{fs, os::unix::fs::MetadataExt, path::Path};

use anyhow::{Context, Result};

use super::{Life, RESTARTED, RETRY_TIMEOUT, STEADY, builds, logs::Outage};
use crate::{
    checkers::invariants::heap,
    harness::{
        fleet::{Fleet, row},
        wait::eventually,
    },
};

/// Maximum bytes of memory, metadata or reads that a retained ref and its blobs may cost.
const BYTES_PER_KEPT_REF: u64 = 4 << 10;

/// The ceiling for the resident memory of a node that no file backs.
const MAX_MEMORY_BYTES: u64 = 96 << 20;

/// The bytes by which the median of the live heap may vary without a leak. Sled's cache and the
/// buffers of connections fill slowly, and are emptied every few years.
const HEAP_ALLOWANCE: u64 = 3 << 20;

#[derive(Debug)]
pub(super) struct Costs {
    /// The hits in the middle of the year, and after the absent node has returned.
    hits: [Hits; 2],
    uploaded_bytes: u64,
    compacted_bytes: u64,
    kept_refs: u64,
    memory_bytes: u64,
    metadata_bytes: u64,
    start_read_bytes: u64,
}

/// The number of most recent nightly builds that are hits, up to the number that an exact LRU
/// holds.
#[derive(Debug)]
pub(super) struct Hits {
    nights: usize,
    exact_lru: usize,
}

impl Hits {
    pub(super) fn count(life: &Life) -> Result<Self> {
        let exact_lru = builds::exact_lru_nights(life.night, usage(life, "high_water_bytes")?);
        let mut nights = 0;
        for night in (1..=life.night).rev().take(exact_lru) {
            let uri = builds::os(night).uri;
            let is_hit = eventually("a lookup", RETRY_TIMEOUT, || {
                match life.client.fetch(&uri) {
                    Err(error) if error.is_absence() => Ok(false),
                    found => Ok(found.map(|_| true)?),
                }
            })?;
            if !is_hit {
                break;
            }
            nights += 1;
        }
        Ok(Self { nights, exact_lru })
    }
}

impl Costs {
    pub(super) fn measure(life: &mut Life, midyear: Hits) -> Result<Self> {
        let memory_bytes = life.fleet.usage(STEADY)?.anonymous_bytes;
        let start_read_bytes =
            life.during(Outage::NodeDown, |life| start_read_bytes(&mut life.fleet))?;
        let hits = life.during(Outage::Reading, |life| Hits::count(life))?;
        Ok(Self {
            hits: [midyear, hits],
            uploaded_bytes: life.uploaded_bytes,
            compacted_bytes: usage(life, "compacted_bytes")?,
            kept_refs: 2 * builds::releases(life.night).count() as u64,
            memory_bytes,
            metadata_bytes: metadata_bytes(&life.fleet.node(STEADY).data()),
            start_read_bytes,
        })
    }
}

/// Returns a description of each cost that exceeds its limit. `heap` has the live bytes of the node
/// that never restarts, by quarter of the run.
pub(super) fn violations(years: &[Costs], heap: [u64; 4]) -> Vec<String> {
    let mut found = Vec::new();
    for (year, costs) in (1..).zip(years) {
        let has_hits = |hits: &Hits| hits.nights * 10 >= hits.exact_lru * 9;
        for (holds, what) in [
            (costs.hits.iter().all(has_hits), "too few hits"),
            (
                costs.compacted_bytes * 2 <= costs.uploaded_bytes,
                "too much copying",
            ),
            (
                costs.memory_bytes <= MAX_MEMORY_BYTES,
                "too much resident memory",
            ),
        ] {
            found.extend((!holds).then(|| format!("{what} in year {year}: {costs:?}")));
        }
    }
    if let [first, .., last] = years {
        let kept = (last.kept_refs - first.kept_refs) * BYTES_PER_KEPT_REF;
        for (what, before, after) in [
            ("metadata", first.metadata_bytes, last.metadata_bytes),
            (
                "reads at a start",
                first.start_read_bytes,
                last.start_read_bytes,
            ),
        ] {
            let has_grown = after.saturating_sub(kept) * 10 > before * 12;
            found.extend(has_grown.then(|| format!("{what} grew from {before} to {after} bytes")));
        }
        let leak = heap::check(heap, HEAP_ALLOWANCE).err();
        found.extend(leak.map(|error| error.to_string()));
    }
    found
}

fn usage(life: &Life, name: &'static str) -> Result<u64> {
    eventually(name, RETRY_TIMEOUT, || {
        let status = life.fleet.status(STEADY)?;
        row(&status, &life.fleet.node(STEADY).name)["usage"][name]
            .as_u64()
            .context(name)
    })
}

/// Restarts a node, and returns the bytes that it has read from files when it first lists its refs.
fn start_read_bytes(fleet: &mut Fleet) -> Result<u64> {
    // Complete a scrub pass first, so that its reads do not count towards the startup.
    let name = &fleet.node(RESTARTED).name;
    let passes = row(&fleet.status(RESTARTED)?, name)["scrub"]["passes"].clone();
    eventually("a scrub", RETRY_TIMEOUT, || fleet.scrub(RESTARTED))?;
    fleet.wait_status(RESTARTED, "the end of the scrub", |status| {
        let scrub = &row(status, name)["scrub"];
        scrub["passes"] != passes && scrub["running"] == false
    })?;
    fleet.stop(RESTARTED)?;
    fleet.start_all(&[RESTARTED])?;
    eventually("the refs", RETRY_TIMEOUT, || fleet.refs(RESTARTED))?;
    let pid = fleet
        .node(RESTARTED)
        .pid()
        .context("the node is not running")?;
    let text = fs::read_to_string(format!("/proc/{pid}/io"))?;

    let figure = text.lines().find_map(|line| line.strip_prefix("rchar: "));
    Ok(figure.context("the kernel does not count reads")?.parse()?)
}

/// Returns the disk space of a data directory, without the blobs and the space reserved for Raft.
fn metadata_bytes(path: &Path) -> u64 {
    if ["blobs/segments", "blobs/files", "blobs/tmp", "raft/reserve"]
        .iter()
        .any(|text| path.ends_with(text))
    {
        return 0;
    }
    match fs::read_dir(path) {
        Ok(entries) => entries
            .flatten()
            .map(|entry| metadata_bytes(&entry.path()))
            .sum(),
        // The node may have just removed the file.
        Err(_) => fs::metadata(path).map_or(0, |metadata| metadata.blocks() * 512),
    }
}
