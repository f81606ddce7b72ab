//! Benchmarks of clusters with many refs or many releases.
//!
//! docs/performance.md has the commands and the results.

#![allow(clippy::print_stdout, reason = "the table is what a benchmark is for")]

#[path = "../common/mod.rs"]
mod common;
mod pushes;
mod releases;
mod revert;

use std::{
    num::NonZeroUsize,
    time::{Duration, Instant},
};

use anyhow::Result;
use clap::{Parser, ValueEnum};
use weir_chaos_tests::{Trial, harness::fleet::Fleet};

/// Log entries between snapshots. It exceeds the number of pushes before a snapshot is measured.
const SNAPSHOT_ENTRIES: usize = 15_000;

const TIMEOUT: Duration = Duration::from_secs(20_000);

/// Measure a cluster with many refs or many releases. WEIR_PROGRAM selects the weir binary
#[derive(Parser)]
struct Arguments {
    /// What to measure
    #[arg(default_value = "pushes")]
    part: Part,
    /// Initial number of refs, for `pushes` and `revert`. Ten million take 30 GB of disk
    #[arg(long, env = "WEIR_REFS", default_value = "1000000")]
    refs: NonZeroUsize,
    #[command(flatten)]
    releases: releases::ReleasesArgs,
    #[command(flatten)]
    revert: revert::RevertArgs,
    /// Passed by Cargo, and ignored.
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum Part {
    /// Starts, joins, and the latency of pushes
    Pushes,
    /// The time of a pin and the memory of a node, as releases accumulate
    Releases,
    /// The time to revert a bad writer
    Revert,
}

fn main() {
    let arguments = Arguments::parse();
    Trial::run("bench-refs", TIMEOUT, move |trial| match arguments.part {
        Part::Pushes => pushes::run(trial, arguments.refs.get()),
        Part::Releases => releases::run(trial, &arguments.releases),
        Part::Revert => revert::run(trial, arguments.refs.get(), &arguments.revert),
    });
}

/// Returns the highest peak resident memory of any node, in MiB.
fn memory_mib(fleet: &Fleet) -> Result<u64> {
    let mut nodes = fleet.healthy().into_iter();
    nodes.try_fold(0, |max, node| {
        Ok(max.max(fleet.usage(node)?.rss_peak_bytes >> 20))
    })
}

fn timed<T>(work: impl FnOnce() -> Result<T>) -> Result<(Duration, T)> {
    let began = Instant::now();
    let outcome = work()?;
    Ok((began.elapsed(), outcome))
}
