//! Releases of `weir`, built from the history of this repository.

use std::{env, fs, path::PathBuf, process::Command, time::Duration};

use anyhow::{Context, Result};

use crate::{
    Trial,
    harness::{process::run, program},
};

/// The commit of the last release. Raise it after each.
const LAST: &str = "fa91dd49";

/// The last release that neither compresses nor chunks blobs.
const BEFORE_COMPRESSION: &str = "0e6d51f";

/// Environment variable with the path of a prebuilt program of the last release.
const PROGRAM_VARIABLE: &str = "WEIR_LAST_RELEASE";

/// Limit of the build on two slow cores, with all dependencies.
const BUILD_LIMIT: Duration = Duration::from_secs(1_800);
const COMMAND_LIMIT: Duration = Duration::from_secs(60);

/// The path of the last release.
pub fn program(trial: &Trial) -> Result<PathBuf> {
    let given = env::var_os(PROGRAM_VARIABLE);
    given.map_or_else(|| build(trial, LAST), |given| Ok(given.into()))
}

pub fn before_compression(trial: &Trial) -> Result<PathBuf> {
    build(trial, BEFORE_COMPRESSION)
}

/// The first call builds the program, and keeps it in cargo's target directory.
fn build(trial: &Trial, commit: &str) -> Result<PathBuf> {
    let weir = program::target_dir()?.join(format!("weir-{commit}"));
    if weir.is_file() {
        return Ok(weir);
    }
    trial.step(format!("building weir of commit {commit}"));
    let dir = program::target_dir()?.join(format!("sources-{commit}"));
    let (archive, log) = (
        dir.join("sources.tar"),
        trial.dir().join("last-release.log"),
    );
    fs::create_dir_all(&dir)?;
    let mut git = Command::new("git");
    git.current_dir(program::workspace());
    git.args(["archive", commit, "--output"]).arg(&archive);
    run(trial, "git archive", git, &log, COMMAND_LIMIT)
        .with_context(|| format!("{commit} is not in the history; fetch it"))?;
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
