//! Releases of `weir`, built from the history of this repository.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result};
use parking_lot::Mutex;

use crate::{
    Trial,
    harness::{
        process::run,
        program,
        tools::{Missing, require},
    },
};

/// The commit of the last release. Update it after each release.
const LAST: &str = "d73f2149";

/// The last release that neither compresses nor chunks blobs.
const BEFORE_COMPRESSION: &str = "0e6d51f";

/// Environment variable with the path of a prebuilt program of the last release.
const PROGRAM_VARIABLE: &str = "WEIR_LAST_RELEASE";

/// Timeout for the build, including all dependencies, on two slow cores.
const BUILD_TIMEOUT: Duration = Duration::from_secs(1_800);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the path of the last release's program.
pub fn program(trial: &Trial) -> Result<PathBuf> {
    let given = env::var_os(PROGRAM_VARIABLE);
    given.map_or_else(|| build(trial, LAST), |given| Ok(given.into()))
}

/// Checks that the last release is prebuilt or can be built. A shallow clone cannot build it.
pub fn available() -> Result<(), Missing> {
    let mut git = Command::new("git");
    git.current_dir(program::workspace())
        .args(["cat-file", "-e", LAST]);
    let has_commit = git.output().is_ok_and(|output| output.status.success());
    match has_commit || env::var_os(PROGRAM_VARIABLE).is_some() {
        true => Ok(()),
        false => Err(Missing(format!(
            "commit {LAST} is missing: git fetch --unshallow"
        ))),
    }
}

pub fn before_compression(trial: &Trial) -> Result<PathBuf> {
    build(trial, BEFORE_COMPRESSION)
}

/// Returns the program of a commit. The first call builds it, and caches it in cargo's target
/// directory.
fn build(trial: &Trial, commit: &str) -> Result<PathBuf> {
    // Concurrent tests would otherwise share the source directory.
    static BUILDING: Mutex<()> = Mutex::new(());
    let _building = BUILDING.lock();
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
    run(trial, "git archive", git, &log, COMMAND_TIMEOUT)
        .with_context(|| format!("{commit} is not in the history; fetch it"))?;
    let mut tar = Command::new("tar");
    tar.current_dir(&dir).arg("-xf").arg(&archive);
    run(trial, "tar", tar, &log, COMMAND_TIMEOUT)?;
    // Use a separate target directory, because the old crates have the same names and versions as
    // the current ones.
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
    if commit == LAST {
        reuse_dependencies(&mut cargo, &dir)?;
    }
    run(trial, "cargo build", cargo, &log, BUILD_TIMEOUT)?;
    fs::rename(dir.join("target/debug/weir"), &weir)?;
    fs::remove_dir_all(&dir)?;
    Ok(weir)
}

/// Lets a build reuse the dependencies that the current tests have compiled, which is most of its
/// work while the versions in `Cargo.lock` are the same.
fn reuse_dependencies(cargo: &mut Command, sources: &Path) -> Result<()> {
    cargo.env("CARGO_BUILD_BUILD_DIR", program::target_dir()?);
    // The path of a wrapper is part of the file names of the workspace's own crates, so the old
    // crates do not replace the current ones. This wrapper only runs the compiler.
    let wrapper = sources.join("env");
    fs::copy(require("env", "coreutils")?, &wrapper)?;
    cargo.env("RUSTC_WORKSPACE_WRAPPER", wrapper);
    // A benchmark gives the dependencies the features that they have in tests. This is the smallest.
    cargo.args(["--workspace", "--bench", "sha256"]);
    Ok(())
}
