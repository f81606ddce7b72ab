//! Protects: each guarantee has mutants, whose scenarios and checkers exist.

use std::collections::BTreeSet;

use weir_chaos_tests::{
    chaos::{
        mutants::table::{JudgedScenario, load},
        scenario,
    },
    harness::program,
};

/// The checker names that prefix problems, except [`COURSE`](weir_chaos_tests::chaos::run::COURSE).
const CHECKERS: &[&str] = &[
    "refs",
    "blobs",
    "artifacts",
    "presence",
    "durable",
    "convergence",
    "availability",
    "bounds",
    "copies",
    "leftovers",
    "logs",
    "faults",
    "honesty",
];

/// Minimum number of mutants for a meaningful measure of the tests.
const MIN_MUTANTS: usize = 20;

#[test]
fn there_are_mutants_for_each_guarantee() {
    let mutants = load(program::workspace()).unwrap();
    assert!(mutants.len() >= MIN_MUTANTS);
    let promises: BTreeSet<_> = mutants.iter().map(|mutant| mutant.promise).collect();
    // P14 has no mutants, because no single place in the code enforces it.
    assert_eq!(promises, (1..=13).collect());
    let names: BTreeSet<_> = mutants.iter().map(|mutant| &mutant.name).collect();
    assert_eq!(names.len(), mutants.len(), "duplicate mutant name");
}

#[test]
fn each_scenario_and_checker_exists() {
    let mutants = load(program::workspace()).unwrap();
    let scenarios = mutants.iter().filter_map(|mutant| mutant.scenario.as_ref());
    let scenarios: Vec<_> = scenarios.collect();
    assert!(!scenarios.is_empty());
    for JudgedScenario { name, judge, .. } in scenarios {
        assert!(scenario::find(name).is_ok(), "there is no scenario {name}");
        assert!(
            CHECKERS.contains(&judge.as_str()),
            "there is no checker {judge}"
        );
    }
}
