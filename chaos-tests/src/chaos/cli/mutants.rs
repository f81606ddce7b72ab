//! `chaos mutants`: enables known bugs one at a time, and checks that the tests and scenarios
//! listed for each bug catch it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    time::Instant,
};

use anyhow::{Context, Result, bail, ensure};

use super::{
    MutantsArgs, print_line,
    workers::{self, Task},
};
use crate::{
    chaos::{
        mutants::{
            VARIABLE, copy, fit, reached,
            suites::Suites,
            table::{self, JudgedScenario, Mutant, Test},
        },
        run::Report,
        scenario,
    },
    checkers::invariants::logs,
    faults::rig,
    harness::program::{self, PROGRAM_VARIABLE},
};

/// The package that contains the `weir` binary, which scenarios need.
const NODE_PACKAGE: &str = "weir-node";

/// Runs the mutants. Returns `true` if each was caught by all of its tests and scenarios.
pub(super) fn run(args: &MutantsArgs) -> Result<bool> {
    let start = Instant::now();
    let root = program::workspace();
    let mutants = table::load(root)?;
    fit::check(&mutants, &fit::read_sources(root)?)?;
    let chosen = chosen(&mutants, &args.only)?;
    let scenarios = scenarios(&chosen);
    let suites = build(root, &mutants, &chosen, !scenarios.is_empty())?;

    let mut missed = BTreeSet::new();
    let mut note = |mutant: &Mutant, by: String, since: Instant, outcome: Result<()>| {
        print_outcome(mutant, &by, since, &outcome);
        if outcome.is_err() {
            missed.insert(mutant.name.clone());
        }
    };
    let mut passing = BTreeMap::new();
    for mutant in &chosen {
        for test in mutant.tests() {
            let since = Instant::now();
            let outcome = check_test(&suites, &mut passing, mutant, &test);
            note(mutant, test.to_string(), since, outcome);
        }
    }
    for (mutant, scenario) in scenarios {
        let since = Instant::now();
        let weir = suites.weir.as_ref().context("cargo did not build weir")?;
        let outcome = check_scenario(weir, mutant, scenario);
        let JudgedScenario { name, judge, .. } = scenario;
        note(mutant, format!("{name} ({judge})"), since, outcome);
    }

    let all = chosen.len();
    let seconds = start.elapsed().as_secs();
    let caught = all - missed.len();
    print_line(format!(
        "{caught} of {all} mutants were caught, in {seconds} s"
    ));
    if !missed.is_empty() {
        let names: Vec<_> = missed.into_iter().collect();
        print_line(format!("NOT caught: {}", names.join(",")));
    }
    Ok(caught == all)
}

/// Returns the scenarios of these mutants. If networks and volumes are unavailable, prints the
/// reason and returns no scenarios.
fn scenarios<'a>(chosen: &[&'a Mutant]) -> Vec<(&'a Mutant, &'a JudgedScenario)> {
    let with_scenario = |mutant: &&'a Mutant| Some((*mutant, mutant.scenario.as_ref()?));
    let found: Vec<_> = chosen.iter().filter_map(with_scenario).collect();
    if !found.is_empty()
        && let Err(reason) = rig::available()
    {
        print_line(format!("{} scenarios are skipped: {reason}", found.len()));
        return Vec::new();
    }
    found
}

/// Copies the sources, applies all mutants, and builds the packages that the chosen mutants need.
fn build(root: &Path, all: &[Mutant], chosen: &[&Mutant], with_weir: bool) -> Result<Suites> {
    let tests = chosen.iter().flat_map(|mutant| mutant.tests());
    let mut packages: BTreeSet<_> = tests.map(|test| test.package).collect();
    if with_weir {
        packages.insert(NODE_PACKAGE.into());
    }
    let dir = program::target_dir()?.join("mutants");
    let sources = dir.join("sources");
    print_line(format!(
        "building a copy of the sources with {} mutants: {}",
        all.len(),
        sources.display()
    ));
    copy::make(root, &sources, all)?;
    Suites::build(&sources, &dir.join("build"), &packages)
}

fn print_outcome(mutant: &Mutant, by: &str, since: Instant, outcome: &Result<()>) {
    let Mutant { name, promise, .. } = mutant;
    let seconds = since.elapsed().as_secs_f64();
    print_line(match outcome {
        Ok(()) => format!("P{promise} {name}: caught by {by} in {seconds:.1} s"),
        Err(reason) => format!("P{promise} {name}: NOT caught by {by}: {reason:#}"),
    });
}

/// Returns the mutants named in `only`, or all mutants if `only` is empty.
fn chosen<'a>(mutants: &'a [Mutant], only: &[String]) -> Result<Vec<&'a Mutant>> {
    if only.is_empty() {
        return Ok(mutants.iter().collect());
    }
    let find = |name: &String| {
        let found = mutants.iter().find(|mutant| mutant.name == *name);
        found.with_context(|| format!("{} has no mutant {name:?}", table::TABLE_DIR))
    };
    only.iter().map(find).collect()
}

/// Fails unless the test passes without the mutant, and reaches the mutant and fails with it.
/// `passing` caches the results without a mutant, because a test may cover several mutants.
fn check_test(
    suites: &Suites,
    passing: &mut BTreeMap<Test, bool>,
    mutant: &Mutant,
    test: &Test,
) -> Result<()> {
    let passes = match passing.get(test) {
        Some(passes) => *passes,
        None => {
            let passes = suites.run(test, None)?.has_passed;
            passing.insert(test.clone(), passes);
            passes
        }
    };
    ensure!(passes, "the test also fails without the mutant");
    let name = &mutant.name;
    let outcome = suites.run(test, Some(name))?;
    let again = || suites.reproduce(test, name);
    // A failed test with real nodes keeps their logs, and names the directory.
    let mut kept = outcome
        .output
        .lines()
        .filter_map(|line| line.split_once("everything is kept in "));
    let message = reached(name);
    if !outcome.output.contains(&message)
        && !kept.any(|(_, dir)| logs::any_log_contains(dir.as_ref(), &message))
    {
        bail!("the test does not reach the mutant\n  again: {}", again()?);
    }
    ensure!(
        !outcome.has_passed,
        "the test passes despite the mutant\n  again: {}",
        again()?
    );
    Ok(())
}

/// Fails unless a node reaches the mutant and the expected checker reports a violation.
fn check_scenario(weir: &Path, mutant: &Mutant, wanted: &JudgedScenario) -> Result<()> {
    let name = &mutant.name;
    let task = Task {
        scenario: scenario::find(&wanted.name)?,
        seed: wanted.seed,
        fetches_times: 1,
    };
    let report = workers::run(task, |command| {
        // The logs in the run's directory show whether a node reached the mutant.
        command.arg("--keep-always");
        command.env(PROGRAM_VARIABLE, weir).env(VARIABLE, name);
    });
    let kept = report.kept.as_deref();
    let is_reached = kept.is_some_and(|kept| logs::any_log_contains(kept, &reached(name)));
    let verdict = verdict(&report, is_reached, &wanted.judge);
    match (kept, &verdict) {
        (Some(kept), Ok(())) => fs::remove_dir_all(kept)?,
        (Some(kept), Err(_)) => print_line(format!("everything is kept in {}", kept.display())),
        (None, _) => {}
    }
    verdict.with_context(|| {
        let weir = weir.display();
        let again = report.reproduce();
        format!("again: {VARIABLE}={name} {PROGRAM_VARIABLE}={weir} {again}")
    })
}

/// Fails unless the mutant was reached and `judge` reported a problem. A startup failure or a
/// problem from another checker does not count.
pub fn verdict(report: &Report, is_reached: bool, judge: &str) -> Result<()> {
    let others = || report.first_problems(2);
    ensure!(is_reached, "no node reached the mutant\n{}", others());
    let is_from_checker = |problem: &String| {
        let rest = problem.strip_prefix(judge);
        rest.is_some_and(|rest| rest.starts_with(": "))
    };
    let has_found = report.problems.iter().any(is_from_checker);
    ensure!(has_found, "{judge} found nothing\n{}", others());
    Ok(())
}
