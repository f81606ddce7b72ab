//! The effect of slow and greedy clients on other clients and on the memory of a node.
//!
//! docs/performance.md has the command and the results.

#![allow(clippy::print_stdout, reason = "the table is what a benchmark is for")]

mod cgroup;
mod client;
#[path = "../common/mod.rs"]
mod common;
mod cores;
mod crowd;
mod fairness;
mod growth;
mod node;
mod peak;
mod wire;

use std::time::Duration;

use clap::{Parser, ValueEnum};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::runtime::Runtime;
use weir_chaos_tests::Trial;

/// Overall timeout. Each call also has its own.
const TIMEOUT: Duration = Duration::from_secs(3_600);

/// Measure one node under slow and greedy clients. WEIR_PROGRAM selects the weir binary
#[derive(Parser)]
struct Arguments {
    /// Parts to measure; all by default
    parts: Vec<Part>,
    /// Duration of each measurement
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Passed by Cargo, and ignored.
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Small calls during slow uploads and stalled downloads
    Slow,
    /// A caller with few concurrent calls competing with one that has many
    Greedy,
    /// Peak memory under a limit, with slow and greedy clients, a mirror and an archive
    Peak,
    /// Ten times the connections, blobs and overwrites
    Growth,
}

fn main() {
    let arguments = Arguments::parse();
    Trial::run("bench-resources", TIMEOUT, move |trial| {
        let maximum = getrlimit(Resource::Nofile).maximum;
        let current = maximum;
        setrlimit(Resource::Nofile, Rlimit { current, maximum })?;
        let runtime = Runtime::new()?;
        let time = Duration::from_secs(arguments.seconds);
        for &part in Part::value_variants() {
            if !arguments.parts.is_empty() && !arguments.parts.contains(&part) {
                continue;
            }
            let table = match part {
                Part::Slow => fairness::beside_slow(trial, time),
                Part::Greedy => fairness::beside_greedy(trial, time),
                Part::Peak => peak::measure(trial, &runtime, 4 * time),
                Part::Growth => growth::measure(trial, &runtime),
            }?;
            println!("{table}");
        }
        Ok(())
    });
}
