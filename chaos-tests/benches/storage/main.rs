//! What compression and chunking save and cost, beside a build of `weir` without them.
//!
//! Every measurement starts new nodes with the default configuration, and only one side runs at a
//! time. Requests are encoded before the clock starts, so an unoptimised build of this program can
//! measure optimised servers (`WEIR_PROGRAM`). It then limits the rate of small requests: compare
//! the lines per CPU second.

#![allow(clippy::print_stdout, reason = "the table is what a benchmark is for")]

mod calls;
mod data;
mod rates;
mod server;
mod sizes;
mod table;

use std::{path::PathBuf, time::Duration};

use clap::{Parser, ValueEnum};
use weir_chaos_tests::{Trial, harness::program};

use self::{data::Source, server::Sides, table::Table};

/// A bound for a hang; all topics together take some minutes.
const LIMIT: Duration = Duration::from_secs(3_600);

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

/// Measure compression and deduplication. Nodes keep their data in the directory that TMPDIR names
#[derive(Parser)]
struct Arguments {
    /// Topics to measure; all of them by default
    topics: Vec<Topic>,
    /// The build of weir to compare with
    #[arg(long, value_name = "PROGRAM")]
    baseline: PathBuf,
    /// Real files; each subdirectory is a release. Without it, rates are measured with the bytes of
    /// the weir program
    #[arg(long, value_name = "DIR", required_if_eq("topics", "corpus"))]
    corpus: Option<PathBuf>,
    /// An image and its successor; may be repeated
    #[arg(long, num_args = 2, value_names = ["FIRST", "SECOND"], required_if_eq("topics", "images"))]
    images: Vec<PathBuf>,
    /// Rounds of each rate; the median is printed
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Cargo passes it.
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Topic {
    /// Disk space of the corpus on one node
    Corpus,
    /// Disk space and traffic of a second image on three nodes
    Images,
    /// Upload rates of real and random data
    Uploads,
    /// Reads of compressed and chunked blobs
    Reads,
    /// FindMissing rates, and memory per blob
    Index,
}

fn main() {
    let arguments = Arguments::parse();
    Trial::run("bench-storage", LIMIT, move |trial| {
        let sides = Sides::new(trial, &arguments.baseline)?;
        let (corpus, rounds) = (arguments.corpus.as_deref(), arguments.rounds);
        let real = || match corpus {
            Some(corpus) => Source::real(&data::files(corpus)?),
            None => Source::real(&[program::weir(trial)?]),
        };
        let topics = match &arguments.topics[..] {
            [] => Topic::value_variants(),
            named => named,
        };
        for topic in topics {
            trial.step(format!("{topic:?}"));
            let table = &mut Table::default();
            match topic {
                Topic::Corpus => corpus.map_or(Ok(()), |dir| sizes::corpus(&sides, dir, table)),
                Topic::Images => sizes::images(&sides, &arguments.images, table),
                Topic::Uploads => rates::uploads(&sides, real()?, rounds, table),
                Topic::Reads => rates::reads(&sides, real()?, rounds, table),
                Topic::Index => rates::index(&sides, rounds, table),
            }?;
            println!("\n{table}");
        }
        Ok(())
    });
}
