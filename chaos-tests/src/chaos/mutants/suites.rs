//! Builds the test programs of the mutated copy, and runs single tests.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use serde::Deserialize;

use super::{VARIABLE, table::Test};
use crate::harness::{process::wait_or_kill, program};

/// Timeout of a test. Some mutants make a test hang.
const TEST_TIMEOUT: Duration = Duration::from_secs(600);

/// Environment variable for the number of seeds of the simulation.
const SEEDS_VARIABLE: &str = "WEIR_SEEDS";

/// The test programs that cargo built from the copy.
pub(crate) struct Suites {
    /// The programs, by package name and suite name.
    programs: BTreeMap<(String, String), TestProgram>,
    /// The `weir` binary, if its package was built.
    pub weir: Option<PathBuf>,
}

/// The test program of one suite.
pub struct TestProgram {
    pub program: PathBuf,
    /// Directory of the program's package, in which cargo would run it.
    pub dir: PathBuf,
}

/// Result of a test.
pub struct Outcome {
    pub has_passed: bool,
    pub output: String,
}

/// Cargo's JSON message about an artifact that it has built.
#[derive(Deserialize)]
struct Artifact {
    manifest_path: PathBuf,
    target: Target,
    profile: Profile,
    executable: Option<PathBuf>,
}

#[derive(Deserialize)]
struct Target {
    name: String,
    kind: Vec<String>,
}

#[derive(Deserialize)]
struct Profile {
    test: bool,
}

impl Suites {
    /// Builds the binaries and tests of these packages from the sources in `copy`. Cargo prints its
    /// own progress.
    pub(crate) fn build(copy: &Path, target: &Path, packages: &BTreeSet<String>) -> Result<Self> {
        let mut cargo = program::cargo();
        cargo
            .current_dir(copy)
            .env("RUSTFLAGS", rustflags())
            .args([
                "build",
                "--bins",
                "--tests",
                "--profile",
                &program::profile()?,
            ])
            .arg("--message-format=json-render-diagnostics")
            .arg("--target-dir")
            .arg(target)
            .stderr(Stdio::inherit());
        for package in packages {
            cargo.args(["--package", package]);
        }
        let built = cargo.output().context("cannot run cargo")?;
        ensure!(
            built.status.success(),
            "the copy in {} does not compile: does an edit no longer fit the code around it?",
            copy.display()
        );
        let mut suites = Self {
            programs: BTreeMap::new(),
            weir: None,
        };
        for line in String::from_utf8_lossy(&built.stdout).lines() {
            // Skip other kinds of messages, which have different fields.
            if let Ok(artifact) = serde_json::from_str(line) {
                suites.add(artifact)?;
            }
        }
        Ok(suites)
    }

    fn add(&mut self, artifact: Artifact) -> Result<()> {
        let Artifact {
            target, profile, ..
        } = artifact;
        let Some(program) = artifact.executable else {
            return Ok(());
        };
        if !profile.test {
            if target.name == "weir" {
                self.weir = Some(program);
            }
            return Ok(());
        }
        let dir = artifact.manifest_path.parent().context("no package")?;
        let package = dir.file_name().context("no package")?;
        let suite = if target.kind.iter().any(|kind| kind == "lib") {
            "lib".into()
        } else {
            target.name
        };
        // Each package is named after its directory.
        let key = (format!("weir-{}", package.display()), suite);
        let dir = dir.to_owned();
        self.programs.insert(key, TestProgram { program, dir });
        Ok(())
    }

    /// Runs a test with or without a mutant.
    pub(crate) fn run(&self, test: &Test, mutant: Option<&str>) -> Result<Outcome> {
        self.program_of(test)?
            .run(&test.name, &variables(test, mutant))
    }

    /// Returns the command line that repeats a test with a mutant.
    pub(crate) fn reproduce(&self, test: &Test, mutant: &str) -> Result<String> {
        let program = self.program_of(test)?.program.display();
        let variables = variables(test, Some(mutant)).into_iter();
        let variables: String = variables
            .map(|(name, value)| format!("{name}={value} "))
            .collect();
        Ok(format!(
            "{variables}{program} --exact {} --include-ignored --nocapture",
            test.name
        ))
    }

    fn program_of(&self, test: &Test) -> Result<&TestProgram> {
        let key = (test.package.clone(), test.suite.clone());
        let program = self.programs.get(&key);
        program.with_context(|| format!("cargo did not build {} of {}", test.suite, test.package))
    }
}

/// Returns the compiler flags of this program, plus the flag that the simulation needs to compile.
fn rustflags() -> String {
    match program::rustflags().unwrap_or_default() {
        flags if flags.contains("tokio_unstable") => flags.into(),
        flags => format!("{flags} --cfg tokio_unstable"),
    }
}

fn variables(test: &Test, mutant: Option<&str>) -> Vec<(&'static str, String)> {
    let mutant = mutant.map(|name| (VARIABLE, name.into()));
    let seeds = test.seeds.map(|seeds| (SEEDS_VARIABLE, seeds.to_string()));
    mutant.into_iter().chain(seeds).collect()
}

impl TestProgram {
    /// Runs one test with these environment variables.
    pub fn run(&self, test: &str, variables: &[(&str, String)]) -> Result<Outcome> {
        let log_dir = tempfile::tempdir()?;
        let log = log_dir.path().join("output");
        let out = File::create(&log)?;
        let child = Command::new(&self.program)
            .current_dir(&self.dir)
            // Capture the output of passing tests too.
            .args(["--exact", test, "--include-ignored", "--nocapture"])
            .env_remove(VARIABLE)
            .envs(variables.iter().map(|(name, value)| (*name, value)))
            // Failures are expected here, so proptest must neither shrink nor persist them.
            .env("PROPTEST_MAX_SHRINK_ITERS", "0")
            .env("PROPTEST_DISABLE_FAILURE_PERSISTENCE", "1")
            .stdin(Stdio::null())
            .stdout(out.try_clone()?)
            .stderr(out)
            .spawn()
            .with_context(|| format!("cannot start {}", self.program.display()))?;
        let status = wait_or_kill(child, TEST_TIMEOUT)?;
        let output = String::from_utf8_lossy(&fs::read(&log)?).into_owned();
        ensure!(output.contains("running 1 test"), "there is no test {test}");
        let has_passed = output.contains("1 passed; 0 failed");
        if !has_passed && !output.contains("0 passed; 1 failed") {
            bail!("{test} ended with {status} and without a result\n{output}");
        }
        Ok(Outcome { has_passed, output })
    }
}
