//! Command line of `chaos`.

mod drill;
mod failover;
mod histories;
pub mod mutants;
mod rehearsal;
mod smoke;
mod soak;
pub mod workers;

use std::{
    fmt::Display,
    io::{self, Write},
    path::{Path, PathBuf},
    process::ExitCode,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result, ensure};
use clap::{Args, Parser, Subcommand};
use weir_node::cli::CredentialArgs;

use crate::{
    chaos::{
        run::{self, Report, RunOptions, Summary},
        scenario::{self, SCENARIOS, Scenario},
    },
    faults::{nemesis::Needs, rig},
    workloads::{action, client::BlockingClient},
};

/// Maximum number of problems that a run prints. The run's directory contains all of them.
const MAX_LISTED_PROBLEMS: usize = 5;

/// Runs clusters of real `weir` processes under real faults and real clients,
/// and checks that no guarantee is violated.
///
/// A run starts a cluster and a workload, injects and heals faults, waits until the
/// cluster reports that it is healthy, reads back every acknowledged write, and
/// checks every response. A failed run keeps its directory, and prints the command
/// to repeat it.
///
/// Time limits widen up to four times while other programs take the processors. On a
/// busier machine a run is inconclusive, and the exit code is 2.
///
/// With root, /dev/net/tun and loop devices, each node has its own network and
/// volume, and all faults are available. Otherwise nodes are plain processes that
/// can only be killed and paused.
///
/// It uses the `weir` binary next to it, and builds it with cargo if it is missing
/// or older than its sources.
///
/// `chaos run --target` instead rehearses a failover on an existing cluster. That
/// needs neither root, `weir` nor the sources.
///
/// Examples:
///   chaos run --target rehearsal.toml --ca cache-ca.pem --token-file ci.token
///   chaos list
///   chaos run --scenario kill-leader
///   chaos run --scenario mixed-two --seed 7
///   chaos run --scenario endurance --minutes 20
///   chaos smoke
///   chaos drill
///   chaos soak --minutes 60
///   chaos histories --minutes 60
///   chaos failover --kills 200
#[derive(Parser)]
#[command(name = "chaos", version, verbatim_doc_comment)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// List the scenarios: name, group numbers (shared by related faults), description.
    List,
    /// Run one scenario, or rehearse a failover on your own cluster.
    Run(Box<RunArgs>),
    /// Run a fixed selection of scenarios with fixed seeds, and one with a
    /// new seed, each in its own process. Intended for every code change.
    Smoke(SmokeArgs),
    /// Run real builds through partial failures, and print for each fault how many builds
    /// failed and how long pushes waited. Without options, one short case of each kind.
    Drill(drill::DrillArgs),
    /// Run random scenarios with new seeds until the timeout.
    Soak(SoakArgs),
    /// Play random sequences of operator commands and faults, and check that no pinned
    /// release is lost, that purged bytes are gone, and that status and exit codes are true.
    Histories(histories::HistoriesArgs),
    /// Repeatedly kill the leader, and report how long the next push took each time. Use an
    /// optimised build and an idle machine.
    Failover(FailoverArgs),
    /// Enable known bugs one at a time, and check that the tests catch each.
    ///
    /// The table in chaos-tests/mutants lists known bugs ("mutants"). Each is a
    /// small edit of the sources, with the test that must then fail, and for some
    /// also a scenario and its checker. This command
    ///
    ///   1. copies the sources to <target>/mutants/sources and adds all mutants,
    ///      each behind a switch, so that one build serves all of them;
    ///   2. builds that copy in <target>/mutants/build. Both are kept to speed up
    ///      the next run; remove the directory to free its space;
    ///   3. runs each mutant's test twice: it must pass without the mutant, and
    ///      must reach the mutant and fail with it;
    ///   4. runs the scenarios, if networks and volumes are available.
    ///
    /// It exits with 0 if all mutants were caught, 1 if any was missed, and 2 if it
    /// could not run, because an edit no longer matches the sources or the copy
    /// does not compile.
    ///
    /// Examples:
    ///   chaos mutants
    ///   chaos mutants --only AckBelowQuorum,VoteInMemory
    #[command(verbatim_doc_comment)]
    Mutants(MutantsArgs),
    /// Check the histories of a run again, using the directory that the run kept.
    Replay {
        /// The directory of the run.
        dir: PathBuf,
    },
    /// Serve the disk of a volume; see `rig::faultdisk`.
    #[command(hide = true)]
    Disk { image: PathBuf, mount: PathBuf },
    /// Run a command on a file, with an action cache; see `action`.
    #[command(hide = true)]
    Cached {
        /// URL of the cache, or `unix:` and the path of its socket.
        cache: String,
        input: PathBuf,
        output: PathBuf,
        #[arg(required = true)]
        command: Vec<String>,
    },
}

#[derive(Args)]
struct RunArgs {
    /// Name of the scenario, as `chaos list` shows it. With --target, only its workload
    /// runs, and is checked for consistency.
    #[arg(long, required_unless_present = "target")]
    scenario: Option<String>,
    /// Seed of all random choices: the workload, the faults and their victims. Defaults to a new
    /// seed.
    #[arg(long)]
    seed: Option<u64>,
    /// Rehearse a failover on the cluster that this file describes, with the fault commands
    /// in it. Exits with 0 if it passed, 1 if it failed, and 2 if it could not start or was
    /// interrupted. See "Rehearse a failover" in the manual.
    #[arg(long, value_name = "FILE")]
    target: Option<PathBuf>,
    /// Repeat the faults for this long on the same cluster, and check whether memory, open files
    /// and disk space level off. Intended for the scenario `endurance`.
    #[arg(long, conflicts_with = "target", default_value_t = 0)]
    minutes: u32,
    /// Directory for the report, the timeline and the logs of a run on a target.
    #[arg(long, value_name = "DIR", requires = "target")]
    keep: Option<PathBuf>,
    /// Keep the directory of the run even if the run passes.
    #[arg(long, conflicts_with = "target")]
    keep_always: bool,
    /// Run the nodes as plain processes on loopback, even if this machine supports more.
    #[arg(long)]
    loopback: bool,
    /// Write the report of the run to this file, as JSON.
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    #[command(flatten)]
    fetches: FetchesArgs,
    #[command(flatten)]
    credentials: CredentialArgs,
}

#[derive(Args, Clone, Copy)]
struct FetchesArgs {
    /// Multiply the rate of ref fetches. The default rates of the scenarios suit an unoptimised
    /// build.
    #[arg(long, value_name = "TIMES", default_value_t = 1,
          value_parser = clap::value_parser!(u32).range(1..=1000))]
    fetches_times: u32,
}

#[derive(Args)]
struct SmokeArgs {
    /// Number of concurrent runs.
    #[arg(long, default_value_t = 2)]
    at_once: usize,
    /// Seed of the selected scenarios.
    // With 3, `isolate` and `leader-alone` cut off clients in one turn and not in the other. A stale
    // read shows only where clients still reach the isolated node.
    #[arg(long, default_value_t = 3)]
    seed: u64,
    /// Run only these scenarios, separated by commas.
    #[arg(long, value_delimiter = ',', value_name = "NAMES")]
    only: Vec<String>,
    /// Start no more runs after this many minutes, and list the skipped scenarios.
    #[arg(long, default_value_t = 5.5)]
    minutes: f64,
    #[command(flatten)]
    fetches: FetchesArgs,
}

#[derive(Args)]
struct SoakArgs {
    /// Start no more runs after this many minutes.
    #[arg(long)]
    minutes: f64,
    /// Number of concurrent runs.
    #[arg(long, default_value_t = 2)]
    at_once: usize,
    /// Seed that selects the scenarios and their seeds. Defaults to a new seed.
    #[arg(long)]
    seed: Option<u64>,
    #[command(flatten)]
    fetches: FetchesArgs,
}

#[derive(Args)]
struct FailoverArgs {
    /// Number of kills, rounded up to whole runs. Each run has its own cluster.
    #[arg(long, default_value_t = 200)]
    kills: usize,
    /// Seed that generates the seeds of the runs. Defaults to a new seed.
    #[arg(long)]
    seed: Option<u64>,
}

#[derive(Args)]
struct MutantsArgs {
    /// Run only these mutants, separated by commas.
    #[arg(long, value_delimiter = ',', value_name = "NAMES")]
    only: Vec<String>,
}

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    let done = match Cli::parse().command {
        Command::List => list(),
        Command::Run(args) => run_one(&args),
        Command::Smoke(args) => smoke::run(&args),
        Command::Drill(args) => drill::run(&args),
        Command::Soak(args) => soak::run(&args),
        Command::Histories(args) => histories::run(&args),
        Command::Failover(args) => failover::run(&args),
        Command::Mutants(args) => mutants::run(&args),
        Command::Replay { dir } => replay(&dir),
        Command::Disk { image, mount } => rig::faultdisk::serve(&image, &mount).map(|()| true),
        Command::Cached {
            cache,
            input,
            output,
            command,
        } => run_cached(&cache, &command, &input, &output),
    };
    match done {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(error) => {
            let _ = writeln!(io::stderr(), "chaos: {error:#}");
            ExitCode::from(2)
        }
    }
}

/// Prints a line. Ignores write errors, so that a closed pipe does not stop a run.
fn print_line(line: impl Display) {
    let _ = writeln!(io::stdout(), "{line}");
}

/// Returns `true` if this machine has the networks, volumes and disks that a scenario needs.
/// Without them, every scenario would fall back to the same kills and pauses.
fn is_supported(scenario: &Scenario) -> Result<bool> {
    Ok(match scenario.needs()? {
        Needs::Processes => true,
        Needs::Testbed | Needs::HostNames | Needs::PipedLogs | Needs::Clocks => {
            rig::available().is_ok()
        }
        Needs::Disks => rig::faultdisk::available().is_ok(),
    })
}

fn fresh_seed() -> Result<u64> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
    // Keep the seed short enough to type.
    Ok(now.as_micros() as u64 % 1_000_000_000)
}

fn list() -> Result<bool> {
    let rig = rig::available();
    for scenario in SCENARIOS {
        let rows: Vec<_> = scenario.rows.iter().map(ToString::to_string).collect();
        let needs = match scenario.needs()? {
            Needs::Processes => "",
            Needs::Testbed | Needs::HostNames | Needs::PipedLogs => " (networks and volumes)",
            Needs::Disks => " (disks that fail)",
            Needs::Clocks => " (clocks)",
        };
        let Scenario { name, about, .. } = scenario;
        print_line(format!("{name:22} {:>9}  {about}{needs}", rows.join(",")));
    }
    if let Err(reason) = rig {
        print_line(format!("networks and volumes are unavailable: {reason}"));
    } else if let Err(reason) = rig::faultdisk::available() {
        print_line(format!("failing disks are unavailable: {reason}"));
    }
    Ok(true)
}

fn run_one(args: &RunArgs) -> Result<bool> {
    let scenario = args.scenario.as_deref().map(scenario::find).transpose()?;
    let seed = args.seed.map_or_else(fresh_seed, Ok)?;
    if let Some(file) = &args.target {
        return rehearsal::run(args, file, scenario, seed);
    }
    let scenario = scenario.context("--scenario is required")?;
    print_line(format!(
        "chaos run --scenario {} --seed {seed}",
        scenario.name
    ));
    let report = run::run(RunOptions {
        scenario,
        seed,
        fetches_times: args.fetches.fetches_times,
        minutes: args.minutes,
        loopback: args.loopback,
        keep: args.keep_always,
    })?;
    if let Some(file) = &args.report {
        report.save(file)?;
    }
    print_report(&report);
    let mut summary = Summary::default();
    summary.add(&report);
    have_all_passed(&summary)
}

/// Returns `true` if there were runs and all passed. See [`conclude`] for the error.
fn have_all_passed(summary: &Summary) -> Result<bool> {
    Ok(conclude(summary.failed_runs, summary.inconclusive_runs)? && summary.runs > 0)
}

/// Returns `true` if no run failed. If none failed but some were inconclusive, returns an error,
/// which exits with the code for "could not run".
pub fn conclude(failed: u64, inconclusive: u64) -> Result<bool> {
    ensure!(
        failed > 0 || inconclusive == 0,
        "inconclusive: this machine was too busy to check the time limits of {inconclusive} of the runs"
    );
    Ok(failed == 0)
}

/// Prints the result of a run.
fn print_report(report: &Report) {
    print_line(report);
    let _ = write!(
        io::stdout(),
        "{}",
        report.first_problems(MAX_LISTED_PROBLEMS)
    );
    if let Some(kept) = &report.kept {
        print_line(format!("  everything is kept in {}", kept.display()));
    }
    if !report.has_passed() {
        print_line(format!("  again: {}", report.reproduce()));
    }
}

fn run_cached(cache: &str, command: &[String], input: &Path, output: &Path) -> Result<bool> {
    let found = action::run(&BlockingClient::at(cache)?, command, input, output)?;
    print_line(if found { "found" } else { "ran" });
    Ok(true)
}

fn replay(dir: &Path) -> Result<bool> {
    let (lines, problems) = run::replay(dir)?;
    for line in lines {
        print_line(line);
    }
    for problem in &problems {
        print_line(problem);
    }
    print_line(if problems.is_empty() {
        "no violations found"
    } else {
        "FAILED"
    });
    Ok(problems.is_empty())
}

fn minutes(minutes: f64) -> Result<Duration> {
    ensure!(
        minutes.is_finite() && minutes > 0.0,
        "expected a positive number of minutes, not {minutes}"
    );
    Ok(Duration::from_secs_f64(minutes * 60.0))
}
