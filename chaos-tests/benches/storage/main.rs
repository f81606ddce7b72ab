//! The disk space and traffic that compression and chunking save, compared with another build of
//! `weir`.
//!
//! Every measurement starts new nodes with the default configuration, and only one side runs at a
//! time. To compare the request rates of two builds, run the `cluster` benchmark with `--baseline`.

#![allow(clippy::print_stdout, reason = "the table is what a benchmark is for")]

#[path = "../common/mod.rs"]
mod common;

mod server;
mod sizes;

use std::{path::PathBuf, time::Duration};

use clap::{Parser, ValueEnum};
use weir_chaos_tests::Trial;

use self::{server::Sides, sizes::Report};

/// Overall timeout. All topics together take a few minutes.
const TIMEOUT: Duration = Duration::from_secs(3_600);

/// Measure compression and deduplication. Data is stored under TMPDIR
#[derive(Parser)]
struct Arguments {
    /// Topics to measure; all of them by default
    topics: Vec<Topic>,
    /// The build of weir to compare with
    #[arg(long, value_name = "PROGRAM")]
    baseline: PathBuf,
    /// Real files; each subdirectory is a release
    #[arg(long, value_name = "DIR", required_if_eq("topics", "corpus"))]
    corpus: Option<PathBuf>,
    /// An image and its successor; may be repeated
    #[arg(long, num_args = 2, value_names = ["FIRST", "SECOND"], required_if_eq("topics", "images"))]
    images: Vec<PathBuf>,

    /// Passed by Cargo, and ignored.
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Topic {
    /// Disk space of the corpus on one node
    Corpus,
    /// Disk space and traffic of a second image on three nodes
    Images,
}

fn main() {
    let arguments = Arguments::parse();
    Trial::run("bench-storage", TIMEOUT, move |trial| {
        let sides = Sides::new(trial, &arguments.baseline)?;
        let corpus = arguments.corpus.as_deref();
        let topics = match &arguments.topics[..] {
            [] => Topic::value_variants(),
            named => named,
        };
        for topic in topics {
            trial.step(format!("{topic:?}"));
            let report = &mut Report::default();
            match topic {
                Topic::Corpus => corpus.map_or(Ok(()), |dir| sizes::corpus(&sides, dir, report)),
                Topic::Images => sizes::images(&sides, &arguments.images, report),
            }?;
            println!("\n{report}");
        }
        Ok(())
    });
}
