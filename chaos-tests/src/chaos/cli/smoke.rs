//! `chaos smoke`: a fixed selection of scenarios, to be run for every change.

use std::time::Instant;

use anyhow::Result;

use super::{
    SmokeArgs, fresh_seed, have_all_passed, is_supported, minutes, print_line, print_report,
    workers::{Task, run_all},
};
use crate::{
    chaos::{
        run::{Report, Summary},
        scenario::{self, Scenario},
    },
    faults::rig,
    harness::program,
};

/// The scenario that is run with a fresh seed.
const FRESH_SEED_SCENARIO: &str = "mixed-two";

/// Builds `weir` up front, so that concurrent runs do not each build it.
pub(super) fn prepare() -> Result<()> {
    print_line(format!("with {}", program::weir_before_trials()?.display()));
    Ok(())
}

/// Runs the selected scenarios. Returns `true` if all passed.
pub(super) fn run(args: &SmokeArgs) -> Result<bool> {
    let limit = minutes(args.minutes)?;
    prepare()?;
    let names: Vec<&str> = match args.only.as_slice() {
        [] => scenario::SMOKE.to_vec(),
        only => only.iter().map(String::as_str).collect(),
    };
    let rig = rig::available();
    let mut tasks = Vec::new();
    for name in names {
        let scenario = scenario::find(name)?;
        if is_supported(scenario)? {
            tasks.push(Task {
                scenario,
                seed: args.seed,
                fetches_times: args.fetches.fetches_times,
            });
        }
    }
    if let Err(reason) = rig {
        let count = tasks.len();
        print_line(format!("plain processes, {count} scenarios: {reason}"));
    }
    if args.only.is_empty() {
        let scenario = scenario::find(FRESH_SEED_SCENARIO)?;
        let seed = fresh_seed()?;
        tasks.insert(
            tasks.len().min(1),
            Task {
                scenario,
                seed,
                fetches_times: args.fetches.fetches_times,
            },
        );
    }
    let all = tasks.len();
    let start = Instant::now();
    let mut left = tasks.into_iter();
    let mut skipped: Vec<&'static Scenario> = Vec::new();
    let mut failed: Vec<Report> = Vec::new();
    let mut summary = Summary::default();
    run_all(
        args.at_once,
        || {
            if start.elapsed() > limit {
                skipped.extend(left.by_ref().map(|task| task.scenario));
            }
            left.next()
        },
        |report| {
            print_line(&report);
            summary.add(&report);
            if !report.has_passed() {
                failed.push(report);
            }
        },
    );
    print_line(format!("\n{summary}"));
    if !skipped.is_empty() {
        let names: Vec<_> = skipped.iter().map(|scenario| scenario.name).collect();
        print_line(format!(
            "skipped because the time was up: {}",
            names.join(", ")
        ));
    }
    for report in &failed {
        print_report(report);
    }
    let seconds = start.elapsed().as_secs();
    let passed = summary.runs - summary.failed_runs - summary.inconclusive_runs;
    print_line(format!("{passed} of {all} passed in {seconds} s"));
    have_all_passed(&summary)
}
