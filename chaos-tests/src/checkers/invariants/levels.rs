//! Resource usage in a long run: open files, threads and disk usage must stop growing.
//!
//! Source: P11 (bounded). A run is divided into quarters. The first is for warming up and filling
//! the stores, and the last is compared with the second. [`super::heap`] checks the growth of
//! memory. Latency is only reported, because it depends on the other load on the machine.

use std::{fmt, fs, os::unix::fs::MetadataExt, path::Path};

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

/// The minimum number of samples in a quarter.
const MIN_SAMPLES: usize = 3;

/// The maximum usage in the last quarter, as a multiple of the usage in the second.
const MAX_GROWTH: f64 = 1.25;

/// The highest usage of each resource among all nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Usage {
    pub rss_bytes: u64,
    pub files: u64,
    pub threads: u64,
    pub disk_bytes: u64,
}

/// Medians of one quarter of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Level {
    pub usage: Usage,
    /// The latency of successful operations, in microseconds.
    pub latency: u64,
}

/// Returns the disk usage of the files below a path. Files that disappear during the scan count as
/// 0.
#[must_use]
pub fn disk_bytes(path: &Path) -> u64 {
    let own = fs::symlink_metadata(path).map_or(0, |metadata| metadata.blocks() * 512);
    let below = fs::read_dir(path).into_iter().flatten().flatten();
    own + below.map(|entry| disk_bytes(&entry.path())).sum::<u64>()
}

/// Returns the medians of the four quarters, or an empty list if the run is too short. `samples`
/// must be sorted by time, and `operations` holds start and end times.
#[must_use]
pub fn by_quarter(samples: &[(u64, Usage)], operations: &[(u64, u64)]) -> Vec<Level> {
    let len = samples.len() / 4;
    if len < MIN_SAMPLES {
        return Vec::new();
    }
    let level = |quarter: &[(u64, Usage)]| {
        let of = |part: fn(&Usage) -> u64| median(quarter.iter().map(|(_, usage)| part(usage)));
        let time = quarter[0].0..quarter[len - 1].0;
        let within = operations.iter().filter(|(_, end)| time.contains(end));
        Level {
            usage: Usage {
                rss_bytes: of(|usage| usage.rss_bytes),
                files: of(|usage| usage.files),
                threads: of(|usage| usage.threads),
                disk_bytes: of(|usage| usage.disk_bytes),
            },
            latency: median(within.map(|(start, end)| end - start)),
        }
    };
    samples[samples.len() % 4..]
        .chunks(len)
        .map(level)
        .collect()
}

/// Fails if the last quarter uses much more of a resource than the second.
pub fn check(levels: &[Level]) -> Result<()> {
    let [_, Level { usage: early, .. }, _, Level { usage: late, .. }] = levels else {
        return Ok(());
    };
    for (what, early, late) in [
        ("open files", early.files, late.files),
        ("threads", early.threads, late.threads),
        ("bytes on disk", early.disk_bytes, late.disk_bytes),
    ] {
        ensure!(
            late as f64 <= early as f64 * MAX_GROWTH,
            "{what} grew from {early} in the second quarter to {late} in the last"
        );
    }
    Ok(())
}

pub(super) fn median(values: impl Iterator<Item = u64>) -> u64 {
    let mut values: Vec<_> = values.collect();
    values.sort_unstable();
    values.get(values.len() / 2).copied().unwrap_or(0)
}

impl fmt::Display for Level {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Usage { files, threads, .. } = self.usage;
        let memory = self.usage.rss_bytes >> 20;
        let disk = self.usage.disk_bytes >> 20;
        let latency = self.latency as f64 / 1e3;
        write!(
            out,
            "{memory} MiB of memory, {files} open files, {threads} threads, {disk} MiB on disk, \
             median latency {latency:.1} ms"
        )
    }
}
