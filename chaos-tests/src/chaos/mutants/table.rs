//! The table of mutants (`chaos-tests/mutants/*.toml`), which lists the edits of each mutant and
//! the tests that catch it.

use std::{fmt, fs, path::Path};

use anyhow::{Context, Result};
use serde::Deserialize;

use crate::harness::sources::edit::Edit;

/// Directory of the table, relative to the repository root.
pub(crate) const TABLE_DIR: &str = "chaos-tests/mutants";

/// Package, suite and name of the seeded simulation test, which catches some mutants.
const SIMULATION: (&str, &str, &str) = (
    "weir-raft",
    "lib",
    "simulation::tests::slow::seeds_of_faults_break_no_promise",
);

/// The contents of one file: the mutants that break one guarantee.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Group {
    promise: u8,
    #[serde(rename = "mutant")]
    mutants: Vec<Mutant>,
}

/// A known bug and the tests that catch it.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Mutant {
    pub name: String,
    /// Number of the guarantee that the mutant breaks.
    #[serde(skip)]
    pub promise: u8,
    /// The behaviour that the mutant breaks.
    pub breaks: String,
    package: String,
    suite: String,
    test: String,
    /// Number of simulation seeds, starting at 0, of which at least one catches the mutant.
    simulation_seeds: Option<u64>,
    pub scenario: Option<JudgedScenario>,
    #[serde(rename = "edit")]
    pub(crate) edits: Vec<Edit>,
}

/// A scenario of `chaos` that catches a mutant.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JudgedScenario {
    pub name: String,
    pub seed: u64,
    /// The checker that must catch the mutant, as reports name it. Other checkers do not count.
    pub judge: String,
}

/// A test that catches mutants.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Test {
    /// Cargo package name.
    pub package: String,
    /// `lib` for unit tests, or the name of an integration test.
    pub suite: String,
    pub name: String,
    /// Number of seeds, if the test is the simulation.
    pub seeds: Option<u64>,
}

impl Test {
    /// Returns the directory of the test's package, relative to the repository root.
    #[must_use]
    pub fn dir(&self) -> String {
        match self.package.trim_start_matches("weir-") {
            name @ ("chaos-tests" | "node") => name.into(),
            name @ ("core" | "journal" | "metadata" | "net" | "raft" | "replication") => {
                format!("cluster/{name}")
            }
            name => format!("node/{name}"),
        }
    }
}

impl fmt::Display for Test {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.seeds {
            Some(seeds) => write!(out, "{seeds} seeds of the simulation"),
            None => out.write_str(&self.name),
        }
    }
}

impl Mutant {
    /// Returns the tests that must fail with this mutant.
    #[must_use]
    pub fn tests(&self) -> Vec<Test> {
        let own = Test {
            package: self.package.clone(),
            suite: self.suite.clone(),
            name: self.test.clone(),
            seeds: None,
        };
        let (package, suite, name) = SIMULATION;
        let simulation = self.simulation_seeds.map(|seeds| Test {
            package: package.into(),
            suite: suite.into(),
            name: name.into(),
            seeds: Some(seeds),
        });
        [own].into_iter().chain(simulation).collect()
    }
}

/// Reads the table of the repository at `root`.
pub fn load(root: &Path) -> Result<Vec<Mutant>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(root.join(TABLE_DIR))? {
        files.push(entry?.path());
    }
    files.sort();
    let mut all = Vec::new();
    for file in files {
        let text = fs::read_to_string(&file)?;
        let group: Group =
            toml::from_str(&text).with_context(|| format!("cannot read {}", file.display()))?;
        all.extend(group.mutants.into_iter().map(|mutant| Mutant {
            promise: group.promise,
            ..mutant
        }));
    }
    Ok(all)
}
