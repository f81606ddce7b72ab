//! Compares the speed of Weir and other cache servers on this machine, with TLS on every hop.
//!
//! docs/performance.md has the method, the commands and the tables.

#![allow(clippy::print_stdout, reason = "the table is what a benchmark is for")]

mod alone;
mod baseline;
mod blobs;
mod chart;
#[path = "../common/mod.rs"]
mod common;
mod comparison;
mod heal;
mod lines;
mod load;
mod peers;
mod recovery;
mod round_trips;
mod scale;
mod servers;
mod system;

use std::{
    cell::RefCell, fs, num::NonZeroUsize, path::PathBuf, process::ExitCode, sync::mpsc,
    time::Duration,
};

use anyhow::{Result, ensure};
use clap::{Parser, ValueEnum};
use weir_chaos_tests::{Trial, harness::program};

use self::{
    common::table::Table,
    comparison::{Comparison, Deployment},
    lines::{LINES, Line},
    servers::Weir,
    system::SystemArguments,
};

/// Overall timeout. Each line also has its own.
const TIMEOUT: Duration = Duration::from_secs(6 * 3_600);

/// Measure Weir, and the peers whose programs are given. Their data is stored under TMPDIR. Use
/// absolute paths: cargo runs benchmarks in the package's directory
#[derive(Parser)]
struct Arguments {
    /// Tables to produce. Default: `peers` and `alone`, and `system` if its directory is given
    tables: Vec<Topic>,
    /// Measure only the lines whose name contains this text, ignoring case; repeatable
    #[arg(long, value_name = "WORD")]
    only: Vec<String>,
    /// Compare only these deployments; repeatable
    #[arg(long, value_delimiter = ',')]
    deployment: Vec<Deployment>,
    /// Report the medians of this many rounds
    #[arg(long, default_value = "3")]
    rounds: NonZeroUsize,
    /// Use no TLS on any hop
    #[arg(long)]
    plaintext: bool,
    /// The weir binary to measure. Default: WEIR_PROGRAM, or a build of these sources
    #[arg(long, value_name = "PROGRAM")]
    weir: Option<PathBuf>,
    /// Buildbarn's bb_storage
    #[arg(long, value_name = "PROGRAM")]
    buildbarn: Option<PathBuf>,
    /// Buildbarn's bb_remote_asset, for refs and BuildStream
    #[arg(long, value_name = "PROGRAM", requires = "buildbarn")]
    buildbarn_asset: Option<PathBuf>,
    /// bazel-remote
    #[arg(long, value_name = "PROGRAM")]
    bazel_remote: Option<PathBuf>,
    /// buildbox-casd, which is measured only without TLS
    #[arg(long, value_name = "PROGRAM", requires = "plaintext")]
    casd: Option<PathBuf>,
    /// Directory of real files, for additional lines of --baseline
    #[arg(long, value_name = "DIR")]
    tree: Option<PathBuf>,
    /// Put the tables into docs/performance.md, and redraw its chart
    #[arg(long, conflicts_with_all = ["only", "deployment", "plaintext"])]
    write: bool,
    /// Compare with this other build of weir instead, and fail if a line has become slower
    #[arg(long, value_name = "PROGRAM", conflicts_with_all = ["tables", "write", "rounds"])]
    baseline: Option<PathBuf>,
    /// Number of nodes for --baseline
    #[arg(long, default_value_t = 1, requires = "baseline")]
    nodes: usize,
    /// Passed by Cargo, and ignored.
    #[arg(long, hide = true)]
    bench: bool,
    #[command(flatten)]
    system: SystemArguments,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Topic {
    /// Two nights of an operating system with BuildStream, and commands on its release
    System,
    /// Weir compared with its peers
    Peers,
    /// Weir alone
    Alone,
    /// Repair after the loss or the addition of a node; one round, without TLS
    Heal,
    /// Calls and membership changes on WEIR_NODES nodes (15); one round, without TLS
    Scale,
    /// Recovery from one survivor with WEIR_REFS refs (a million); one round, without TLS
    Recovery,
}

/// One run of the benchmark.
struct Bench<'a> {
    arguments: &'a Arguments,
    weir: Weir<'a>,
    failed: RefCell<Vec<String>>,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    // Failed lines are reported outside the trial, which would otherwise keep its directory.
    let (sender, failed) = mpsc::channel();
    Trial::run("bench-cluster", TIMEOUT, move |trial| {
        let program = match &arguments.weir {
            Some(program) => program.clone(),
            None => program::weir(trial)?,
        };
        let bench = Bench {
            arguments: &arguments,
            weir: Weir {
                trial,
                program: &program,
                tls: !arguments.plaintext,
                directory: "weir",
                settings: &[],
            },
            failed: RefCell::default(),
        };
        match &arguments.baseline {
            Some(old) => bench.report("baseline", baseline::compare(&bench, old)),
            None => bench.report("tables", bench.make_tables()),
        };
        Ok(sender.send(bench.failed.take())?)
    });
    let failed = Vec::from_iter(failed.into_iter().flatten());
    if failed.is_empty() {
        return ExitCode::SUCCESS;
    }
    println!("Failed:\n  {}", failed.join("\n  "));
    ExitCode::FAILURE
}

impl Bench<'_> {
    fn make_tables(&self) -> Result<()> {
        let tables = &self.arguments.tables;
        let chosen = &self.arguments.deployment;
        let wants = |topic| tables.is_empty() || tables.contains(&topic);
        let mut deployments = Deployment::value_variants().to_vec();
        deployments.retain(|deployment| chosen.is_empty() || chosen.contains(deployment));
        let mut rows = 0;
        if tables.contains(&Topic::System)
            || (tables.is_empty() && self.arguments.system.system.is_some())
        {
            let costs = system::measure(self, &deployments)?;
            rows += self.publish("System", &costs.phases());
            rows += self.publish("Commands", &costs.commands());
        }
        if wants(Topic::Peers) {
            deployments.retain(|deployment| *deployment != Deployment::Proxy);
            let is_selected = |line: &Line| self.selects(&line.to_string());
            let lines = Vec::from_iter(LINES.into_iter().filter(is_selected));
            let table = Comparison::measure(self, &deployments, &lines).table(&lines);
            rows += self.publish("Peers", &table);
            if self.arguments.write {
                let save = |chart| Ok(fs::write(page().with_extension("svg"), chart)?);
                self.report("the chart", chart::svg(&table).and_then(save));
            }
        }
        if wants(Topic::Alone) {
            rows += self.publish("Alone", &alone::table(self));
        }
        for topic in tables {
            rows += match topic {
                Topic::Heal => self.publish("Heal", &heal::table(self.weir)?),
                Topic::Scale => scale::run(self.weir).map(|()| 1)?,
                Topic::Recovery => recovery::run(self.weir).map(|()| 1)?,
                Topic::System | Topic::Peers | Topic::Alone => 0,
            };
        }
        ensure!(rows > 0, "nothing was measured");
        Ok(())
    }

    /// Prints a table, saves it if `--write` is set, and returns the number of its rows.
    fn publish(&self, name: &str, table: &Table) -> usize {
        if !table.rows.is_empty() {
            println!("\n{table}");
            if self.arguments.write {
                self.report("--write", table.write(name, &page()));
            }
        }
        table.rows.len()
    }

    /// Returns the deployments of all rounds, each with a name for messages. Each round starts with
    /// a different deployment.
    fn rotation(&self, deployments: &[Deployment]) -> impl Iterator<Item = (String, Deployment)> {
        (0..self.arguments.rounds.get()).flat_map(move |round| {
            let rotated = deployments.iter().cycle().skip(round);
            let named = move |deployment: &Deployment| {
                (
                    format!("round {}, {}", round + 1, deployment.heading()),
                    *deployment,
                )
            };
            rotated.take(deployments.len()).map(named)
        })
    }

    /// Returns whether `--only` selects the line with this name.
    fn selects(&self, name: &str) -> bool {
        let only = &self.arguments.only;
        let name = name.to_lowercase();
        only.is_empty() || only.iter().any(|word| name.contains(&word.to_lowercase()))
    }

    /// Prints and records a failure. The benchmark continues, and fails at its end.
    fn report<T>(&self, what: &str, result: Result<T>) -> Option<T> {
        if let Err(error) = &result {
            self.weir.trial.step(format!("{what}: FAILED: {error:#}"));
            self.failed.borrow_mut().push(what.into());
        }
        result.ok()
    }
}

/// Returns the path of the page that has the tables.
fn page() -> PathBuf {
    program::workspace().join("docs/performance.md")
}
