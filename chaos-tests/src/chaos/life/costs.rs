//! What a cluster delivers and costs at the end of a year, and the limits for that.

use std::{fs, os::unix::fs::MetadataExt, path::Path};

use anyhow::{Context, Result, ensure};

use super::{Life, PATIENCE, RESTARTED, STEADY, builds};
use crate::harness::{
    fleet::{Node, row},
    wait::eventually,
};

/// The bytes of memory, metadata or reads that a kept ref and its blobs may cost.
const BYTES_PER_KEPT_REF: u64 = 4 << 10;

#[derive(Debug)]
pub(super) struct Costs {
    /// The number of the last nightly builds that are hits.
    nights: usize,
    exact_lru_nights: usize,
    uploaded_bytes: u64,
    compacted_bytes: u64,
    kept_refs: u64,
    memory_bytes: u64,
    metadata_bytes: u64,
    start_read_bytes: u64,
}

impl Costs {
    pub(super) fn measure(life: &mut Life) -> Result<Self> {
        let (fleet, mut nights) = (&mut life.fleet, 0);
        let memory_bytes = fleet.usage(STEADY)?.anonymous_bytes;
        let status = fleet.status(STEADY)?;
        let usage = &row(&status, &fleet.node(STEADY).name)["usage"];
        let figure = |name| usage[name].as_u64().context(name);
        for night in (1..=life.night).rev() {
            let uri = builds::os(night).uri;
            let is_hit = eventually("a lookup", PATIENCE, || match life.client.fetch(&uri) {
                Err(error) if error.is_absence() => Ok(false),
                found => Ok(found.map(|_| true)?),
            })?;
            if !is_hit {
                break;
            }
            nights += 1;
        }
        fleet.stop(RESTARTED)?;
        fleet.start_all(&[RESTARTED])?;
        eventually("the refs", PATIENCE, || fleet.refs(RESTARTED))?;
        Ok(Self {
            nights,
            exact_lru_nights: builds::exact_lru_nights(life.night, figure("high_water_bytes")?),
            uploaded_bytes: life.uploaded_bytes,
            compacted_bytes: figure("compacted_bytes")?,
            kept_refs: 2 * builds::releases(life.night).count() as u64,
            memory_bytes,
            metadata_bytes: metadata_bytes(&fleet.node(STEADY).data()),
            start_read_bytes: read_bytes(fleet.node(RESTARTED))?,
        })
    }
}

pub(super) fn check(years: &[Costs]) -> Result<()> {
    for (year, costs) in (1..).zip(years) {
        ensure!(
            costs.nights * 10 >= costs.exact_lru_nights * 9,
            "too few hits in year {year}: {costs:?}"
        );
        ensure!(
            costs.compacted_bytes * 2 <= costs.uploaded_bytes,
            "too much copying in year {year}: {costs:?}"
        );
    }
    if let [first, .., last] = years {
        let kept = (last.kept_refs - first.kept_refs) * BYTES_PER_KEPT_REF;
        for (what, before, after) in [
            ("memory", first.memory_bytes, last.memory_bytes),
            ("metadata", first.metadata_bytes, last.metadata_bytes),
            (
                "reads at a start",
                first.start_read_bytes,
                last.start_read_bytes,
            ),
        ] {
            ensure!(
                after.saturating_sub(kept) * 10 <= before * 12,
                "{what} grew from {before} to {after} bytes"
            );
        }
    }
    Ok(())
}

/// Returns the bytes that a node has read from files since its start.
fn read_bytes(node: &Node) -> Result<u64> {
    let pid = node.pid().context("the node does not run")?;
    let text = fs::read_to_string(format!("/proc/{pid}/io"))?;
    let figure = text.lines().find_map(|line| line.strip_prefix("rchar: "));
    Ok(figure.context("the kernel does not count reads")?.parse()?)
}

/// Returns the disk space of a data directory, without the blobs and the space reserved for Raft.
fn metadata_bytes(path: &Path) -> u64 {
    if ["blobs/segments", "blobs/files", "blobs/tmp", "raft/reserve"]
        .iter()
        .any(|it| path.ends_with(it))
    {
        return 0;
    }
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|it| metadata_bytes(&it.path())).sum(),
        // The node may have just removed the file.
        Err(_) => fs::metadata(path).map_or(0, |it| it.blocks() * 512),
    }
}
