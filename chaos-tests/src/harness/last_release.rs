//! The last release of `weir`, built from the history of this repository.

use std::{env, fs, path::PathBuf, process::Command, time::Duration};

use anyhow::{Context, Result};

use crate::{
    Trial,
    harness::{process::run, program},
};

/// Its commit. Raise it after each release.
const COMMIT: &str = "0e6d51f";

/// Environment variable with the path of a prebuilt program of that commit.
const PROGRAM_VARIABLE: &str = "WEIR_LAST_RELEASE";

/// Limit of the build on two slow cores, with all dependencies.
const BUILD_LIMIT: Duration = Duration::from_secs(1_800);
const COMMAND_LIMIT: Duration = Duration::from_secs(60);

/// Returns its path. The first call builds it, and keeps it in cargo's target directory.
pub fn program(trial: &Trial) -> Result<PathBuf> {
    if let Some(given) = env::var_os(PROGRAM_VARIABLE) {
        return Ok(given.into());
    }
    let weir = program::target_dir()?.join(format!("weir-{COMMIT}"));
    if weir.is_file() {
        return Ok(weir);
    }
    trial.step(format!("building weir of commit {COMMIT}"));
    let dir = program::target_dir()?.join(format!("sources-{COMMIT}"));
    let (archive, log) = (
        dir.join("sources.tar"),
        trial.dir().join("last-release.log"),
    );
    fs::create_dir_all(&dir)?;
    let mut git = Command::new("git");
    git.current_dir(program::workspace());
    git.args(["archive", COMMIT, "--output"]).arg(&archive);
    run(trial, "git archive", git, &log, COMMAND_LIMIT).with_context(|| {
        format!(
            "{COMMIT} is not in the history; fetch it, or set {PROGRAM_VARIABLE} to its program"
        )
    })?;
    let mut tar = Command::new("tar");
    tar.current_dir(&dir).arg("-xf").arg(&archive);
    run(trial, "tar", tar, &log, COMMAND_LIMIT)?;
    // A target directory of its own: its crates have the names and versions of today's.
    let mut cargo = program::cargo();
    cargo
        .current_dir(&dir)
        .env("CARGO_PROFILE_DEV_DEBUG", "false");
    cargo.args([
        "build",
        "--locked",
        "--bin",
        "weir",
        "--target-dir",
        "target",
    ]);
    run(trial, "cargo build", cargo, &log, BUILD_LIMIT)?;
    fs::rename(dir.join("target/debug/weir"), &weir)?;
    fs::remove_dir_all(&dir)?;
    Ok(weir)
}
