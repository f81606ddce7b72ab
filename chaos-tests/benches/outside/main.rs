//! Benchmark of pulls through a mirror, archiving to a bucket, and pulls from the bucket, with real
//! BuildStream and SeaweedFS on loopback.
//!
//! Every round starts new nodes, and each measurement waits until background work has ended.
//! docs/performance.md has the command and the results.

#![allow(clippy::print_stdout, reason = "the table is what a benchmark is for")]

mod archive;
mod cluster;
#[path = "../common/mod.rs"]
mod common;

mod files;
mod mirror;

use std::{num::NonZeroUsize, path::PathBuf, time::Duration};

use anyhow::Result;
use clap::{Parser, ValueEnum};
use weir_chaos_tests::{Trial, harness::object_storage::ObjectStorage};

use self::{
    cluster::Setup,
    common::{
        imported_tree::ImportedTree,
        table::{Figures, Table},
    },
    files::Contents,
};

/// Overall timeout. Each step also has its own.
const TIMEOUT: Duration = Duration::from_secs(2 * 3_600);

const MIB: f64 = (1 << 20) as f64;

/// Measure mirrors and the archive. WEIR_PROGRAM selects the weir binary, and data is stored under
/// TMPDIR
#[derive(Parser)]
struct Arguments {
    /// Parts to measure; both by default
    parts: Vec<Part>,
    /// Use this directory as the artifact, instead of generated files. Give an absolute path
    #[arg(long, value_name = "DIR")]
    tree: Option<PathBuf>,
    /// Total size of the generated files, in MiB
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u16).range(1..))]
    mib: u16,
    /// Number of nodes in the mirror and in the archiving cluster
    #[arg(long, default_value = "1")]
    nodes: NonZeroUsize,
    /// Report the medians of this many rounds
    #[arg(long, default_value = "3")]
    rounds: NonZeroUsize,
    /// Also measure one round with this api.memory_bytes; 0 for none
    #[arg(long, value_name = "MIB", default_value_t = 64)]
    small_memory: u64,
    /// Passed by Cargo, and ignored.
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Pulls through a mirror, compared with direct pulls
    Mirror,
    /// Archiving, and pulls from the bucket compared with local pulls
    Archive,
}

fn main() {
    let arguments = Arguments::parse();
    Trial::run("bench-outside", TIMEOUT, move |trial| {
        let generate = |contents| files::generate(trial, contents, arguments.mib.into());
        let tree = match &arguments.tree {
            Some(tree) => ImportedTree::new(trial, "bench", tree)?,
            None => generate(Contents::Mixed)?,
        };
        let wants = |part| arguments.parts.is_empty() || arguments.parts.contains(&part);
        if wants(Part::Mirror) {
            let upstream = mirror::Upstream::start(trial, &tree)?;
            measure(trial, &arguments, &tree, |setup, figures| {
                upstream.measure_mirrors(setup, figures)
            })?;
        }
        if wants(Part::Archive) {
            let storage = ObjectStorage::start(trial)?;
            let random = generate(Contents::Random)?;
            measure(trial, &arguments, &tree, |setup, figures| {
                archive::measure(setup, &storage, [&tree, &random], figures)
            })?;
        }
        Ok(())
    });
}

/// Runs the rounds of one part, and prints its table.
fn measure(
    trial: &Trial,
    arguments: &Arguments,
    tree: &ImportedTree,
    round: impl Fn(Setup<'_>, &mut Figures) -> Result<()>,
) -> Result<()> {
    let nodes = arguments.nodes.get();
    let small = arguments.small_memory;
    let mut columns = vec![("Default memory", None, arguments.rounds.get())];
    if small > 0 {
        columns.push(("Small memory", Some(small), 1));
    }
    let mut measured = Vec::new();
    for (heading, memory_mib, rounds) in columns {
        let mut figures = Figures::default();
        for number in 1..=rounds {
            trial.step(format!("{heading}, round {number}"));
            let setup = Setup {
                trial,
                nodes,
                memory_mib,
            };
            round(setup, &mut figures)?;
        }
        measured.push((heading, figures));
    }
    let mib = tree.bytes()? as f64 / MIB;
    println!("\nAn artifact of {mib:.0} MiB, {nodes} node(s)\n");
    println!("{}", Table::of_medians(&measured));
    Ok(())
}
