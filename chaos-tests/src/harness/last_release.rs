//! Releases of `weir`, which `chaos-tests/build-release` builds from the history of this repository.

use std::{env, path::PathBuf, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};

use crate::{
    Trial,
    harness::{process::Process, program, tools::Missing},
};

/// Environment variable with the path of a prebuilt program of the last release.
const PROGRAM_VARIABLE: &str = "WEIR_LAST_RELEASE";

/// Timeout for the build, including all dependencies, on two slow cores.
const BUILD_TIMEOUT: Duration = Duration::from_secs(1_800);

/// The script's exit code in a shallow clone.
const COMMIT_IS_MISSING: i32 = 77;

/// Returns the path of the last release's program.
pub fn program(trial: &Trial) -> Result<PathBuf> {
    let given = env::var_os(PROGRAM_VARIABLE);
    given.map_or_else(|| build(trial, None), |given| Ok(given.into()))
}

/// Returns the path of an earlier commit's program.
pub fn of_commit(trial: &Trial, commit: &str) -> Result<PathBuf> {
    build(trial, Some(commit))
}

fn build(trial: &Trial, commit: Option<&str>) -> Result<PathBuf> {
    trial.step("building an earlier release, unless it has been built before");
    let mut command = Command::new(program::workspace().join("chaos-tests/build-release"));
    command.args(commit);
    command.env("CARGO_TARGET_DIR", program::target_dir()?);
    let log = trial.dir().join("build-release.log");
    let mut script = Process::spawn(trial, "build-release", command, &log)?;
    let status = script.wait(BUILD_TIMEOUT)?;
    let output = script.output();
    let last_line = output
        .lines()
        .last()
        .context("the script printed nothing")?;
    if status.code() == Some(COMMIT_IS_MISSING) {
        return Err(Missing(last_line.into()).into());
    }
    ensure!(status.success(), "the build failed:\n{}", script.tail());
    Ok(last_line.into())
}
