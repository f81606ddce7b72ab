//! Benchmark of the web pages: the load time of each page in a cluster with many refs and a large
//! artifact, the effect of viewers on pushes, the memory of downloads, and the cost of recording
//! builds.
//!
//! docs/performance.md has the command and the results.

#![allow(clippy::print_stdout, reason = "the table is what a benchmark is for")]

#[path = "../common/mod.rs"]
mod common;
mod content;
mod pages;
mod recording;

use std::time::Duration;

use clap::{Parser, ValueEnum};
use weir_chaos_tests::Trial;

/// Overall timeout. Each step also has its own.
const TIMEOUT: Duration = Duration::from_secs(2 * 3_600);

/// Measure the web pages. WEIR_PROGRAM selects the weir binary, and data is stored under TMPDIR
#[derive(Parser)]
struct Arguments {
    /// Parts to measure; both by default
    parts: Vec<Part>,
    /// Number of elements, each with 1,000 artifacts
    #[arg(long, default_value_t = 1_000)]
    elements: usize,
    /// Number of files in the large artifact
    #[arg(long, default_value_t = 100_000)]
    files: usize,
    /// Passed by Cargo, and ignored.
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Pages and downloads, on three nodes
    Pages,
    /// Request rates of one node with and without api.record_builds
    Recording,
}

fn main() {
    let arguments = Arguments::parse();
    Trial::run("bench-browse", TIMEOUT, move |trial| {
        let wants = |part| arguments.parts.is_empty() || arguments.parts.contains(&part);
        if wants(Part::Recording) {
            recording::measure(trial)?;
        }
        if wants(Part::Pages) {
            pages::measure(trial, arguments.elements, arguments.files)?;
        }
        Ok(())
    });
}
