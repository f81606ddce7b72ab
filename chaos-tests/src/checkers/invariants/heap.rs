//! Memory leaks: the bytes that a node has allocated and not freed must level off.
//!
//! Source: P11 (bounded). Resident memory varies by tens of MiB with the allocator's free pages, so
//! [`super::bounds`] only gives it a ceiling. A build with debug assertions counts the live bytes of
//! its Rust heap, and logs them every five seconds.

use std::{fs, path::Path};

use anyhow::{Result, ensure};

use super::levels::median;

/// The setting that makes a node log its live bytes.
pub const LOG_SETTING: &str = "log.filter=info,openraft=error,openraft::raft::api::management=off,weir_daemon::allocator=debug";

/// Returns the live bytes that a node has logged so far.
pub fn samples(log: &Path) -> Result<Vec<u64>> {
    let text = fs::read_to_string(log)?;
    let sample = |line: &str| line.split_once(" heap_bytes=")?.1.parse().ok();
    Ok(text.lines().filter_map(sample).collect())
}

/// Returns the median of each quarter of these samples.
pub fn by_quarter(samples: &[u64]) -> Result<[u64; 4]> {
    let len = samples.len();
    ensure!(
        len >= 4,
        "the log has {len} samples of the heap; only a build with debug assertions counts it"
    );
    let quarter = |number: usize| &samples[number * len / 4..(number + 1) * len / 4];
    Ok([0, 1, 2, 3].map(|number| median(quarter(number).iter().copied())))
}

/// Fails if the last quarter exceeds the two before it by more than `allowance` bytes. Caches fill
/// in the first half of a run, and one that is emptied can make a single quarter low.
pub fn check(quarters: [u64; 4], allowance: u64) -> Result<()> {
    check_growth(quarters[1].max(quarters[2]), quarters[3], allowance)
}

/// Fails if the live bytes have grown by more than `allowance`.
pub fn check_growth(before: u64, after: u64, allowance: u64) -> Result<()> {
    ensure!(
        after <= before + allowance,
        "the live heap grew from {before} to {after} bytes, which is more than {allowance} bytes"
    );
    Ok(())
}
