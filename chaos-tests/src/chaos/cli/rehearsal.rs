//! `chaos run --target`: a failover rehearsal on an existing cluster.

use std::path::Path;

use anyhow::{Context, Result, ensure};

use super::{RunArgs, print_line};
use crate::chaos::{
    run::{Target, TargetOptions},
    scenario::Scenario,
};

pub(super) fn run(
    args: &RunArgs,
    file: &Path,
    scenario: Option<&Scenario>,
    seed: u64,
) -> Result<bool> {
    let target = Target::load(file)?;
    let name = scenario.map_or("rehearsal", |scenario| scenario.name);
    let default_dir = || format!("chaos-{name}-{seed}").into();
    let dir = args.keep.clone().unwrap_or_else(default_dir);
    let report = target.run(&TargetOptions {
        scenario,
        seed,
        fetches_times: args.fetches.fetches_times,
        credentials: &args.credentials,
        dir: &dir,
    })?;
    let rehearsal = report.rehearsal.as_ref().context("nothing was measured")?;
    print_line(format!("\n{rehearsal}"));
    print_line(format!(
        "report.json and timeline.svg are in {}",
        dir.display()
    ));
    match (scenario, report.has_passed()) {
        (Some(_), _) => print_line(&report),
        (None, true) => print_line(format!("passed, with seed {seed}")),
        (None, false) => print_line(format!("FAILED, with seed {seed}")),
    }
    report
        .first_problems(usize::MAX)
        .lines()
        .for_each(print_line);
    if let Some(file) = &args.report {
        report.save(file)?;
    }
    ensure!(!rehearsal.interrupted, "interrupted");
    Ok(report.has_passed())
}
