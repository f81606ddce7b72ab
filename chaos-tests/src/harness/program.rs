//! Locates the `weir` program that belongs to this test program, and builds it if it is missing or
//! older than its sources.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
    sync::{OnceLock, mpsc},
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result, bail, ensure};

use crate::{Trial, harness::process::run};

/// Environment variable that overrides the path of `weir`.
pub const PROGRAM_VARIABLE: &str = "WEIR_PROGRAM";

/// Timeout for a clean build on two slow cores.
const BUILD_TIMEOUT: Duration = Duration::from_secs(900);

static FOUND: OnceLock<std::result::Result<PathBuf, String>> = OnceLock::new();

/// Returns the path of `weir`, built from the current sources.
///
/// This runs cargo at most once per process, and only if the `.d` file beside the program does not
/// show that it is up to date. `cargo test` writes no such file. A test builds the whole workspace,
/// which selects the features that the tests use. A benchmark builds the program as users get it.
pub fn weir(trial: &Trial) -> Result<PathBuf> {
    FOUND
        .get_or_init(|| find_or_build(trial).map_err(|error| format!("{error:#}")))
        .clone()
        .map_err(anyhow::Error::msg)
}

/// Makes [`weir`] return another program. Call it before the first trial.
pub fn select(program: &Path) -> Result<()> {
    let found = program.canonicalize();
    let found = found.with_context(|| format!("cannot find {}", program.display()))?;
    ensure!(FOUND.set(Ok(found)).is_ok(), "a trial has run already");
    Ok(())
}

/// Like [`weir`], but for use before any trial, to pass the path to child programs.
pub(crate) fn weir_before_trials() -> Result<PathBuf> {
    let (sender, receiver) = mpsc::channel();
    let limit = BUILD_TIMEOUT + Duration::from_secs(60);
    let built = Trial::attempt("weir", limit, move |trial| Ok(sender.send(weir(trial)?)?));
    built.map_err(|(error, _)| error)?;
    Ok(receiver.recv()?)
}

/// Returns the root of the repository that this program was built from.
#[must_use]
pub fn workspace() -> &'static Path {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    package.parent().expect("a package is in its workspace")
}

/// Returns the `RUSTFLAGS` that this program was compiled with.
#[must_use]
pub(crate) fn rustflags() -> Option<&'static str> {
    option_env!("RUSTFLAGS")
}

/// Returns a command for the cargo that runs this program, or else the one in `PATH`. It gets the
/// `rustflags` of this program, since other flags would recompile all dependencies.
#[must_use]
pub fn cargo() -> Command {
    let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    match rustflags() {
        Some(flags) => cargo.env("RUSTFLAGS", flags),
        None => cargo.env_remove("RUSTFLAGS"),
    };
    cargo
}

/// Returns the name of the cargo profile that this program was built with.
pub fn profile() -> Result<String> {
    let dir = profile_dir()?;
    match dir.file_name().and_then(|name| name.to_str()) {
        Some("debug") => Ok("dev".into()),
        Some(name) => Ok(name.into()),
        None => bail!("{} names no profile", dir.display()),
    }
}

/// Returns the path of `chaos` in this profile's directory. It may be the current program.
pub fn chaos() -> Result<PathBuf> {
    let chaos = profile_dir()?.join("chaos");
    ensure!(
        chaos.is_file(),
        "cannot find the program {}",
        chaos.display()
    );
    Ok(chaos)
}

/// Returns cargo's target directory: `target`, or `CARGO_TARGET_DIR`.
pub fn target_dir() -> Result<PathBuf> {
    Ok(profile_dir()?
        .parent()
        .context("the test program is not in a target directory")?
        .to_owned())
}

/// Returns the directory with the programs of this [`profile`].
pub(crate) fn profile_dir() -> Result<PathBuf> {
    let me = env::current_exe()?;
    let dir = me.parent().context("this program is in no directory")?;
    Ok(profile_dir_of_harness(dir).unwrap_or(dir).to_owned())
}

/// Returns the profile's directory if `dir` is where Cargo puts a test or a benchmark:
/// `<profile>/build/<package>/<hash>/out`. Other programs are in the profile's directory itself.
fn profile_dir_of_harness(dir: &Path) -> Option<&Path> {
    let build = dir.ancestors().nth(3)?;
    let is_harness = dir.ends_with("out") && build.ends_with("build");
    build.parent().filter(|_| is_harness)
}

/// Returns `true` if this program runs tests, unlike `chaos` and benchmarks. Cargo passes `--bench`
/// to a benchmark.
pub(crate) fn is_test() -> bool {
    let is_harness = |me: PathBuf| me.parent().and_then(profile_dir_of_harness).is_some();
    env::current_exe().is_ok_and(is_harness) && !env::args().any(|word| word == "--bench")
}

fn find_or_build(trial: &Trial) -> Result<PathBuf> {
    if let Some(given) = env::var_os(PROGRAM_VARIABLE) {
        return Ok(given.into());
    }
    let weir = profile_dir()?.join("weir");
    let root = workspace();
    if is_fresh(&weir, root) {
        return Ok(weir);
    }
    trial.step("building weir");
    let mut cargo = cargo();
    cargo.args(["build", "--profile", &profile()?]);
    if is_test() {
        cargo.args(["--workspace", "--bins"])
    } else {
        cargo.args(["--package", "weir-node", "--bin", "weir"])
    };
    cargo
        .arg("--manifest-path")
        .arg(root.join("Cargo.toml"))
        .arg("--target-dir")
        .arg(target_dir()?);
    run(
        trial,
        "cargo build",
        cargo,
        &trial.dir().join("cargo.log"),
        BUILD_TIMEOUT,
    )?;
    if !weir.is_file() {
        bail!("cargo did not build {}", weir.display());
    }
    Ok(weir)
}

/// Returns `true` if the program is newer than all its sources, and they are all in the workspace
/// at `root`. Two checkouts may share a target directory.
fn is_fresh(program: &Path, root: &Path) -> bool {
    let Some(built) = modified(program) else {
        return false;
    };
    let Ok(list) = fs::read_to_string(program.with_extension("d")) else {
        return false;
    };
    let is_older = |file: &Path| modified(file).is_some_and(|time| time <= built);
    let mut sources = list
        .lines()
        .filter_map(|line| line.split_once(": "))
        .peekable();
    sources.peek().is_some()
        && is_older(&root.join("Cargo.lock"))
        && sources.all(|(_, sources)| {
            split_sources(sources)
                .iter()
                .all(|source| Path::new(source).starts_with(root) && is_older(Path::new(source)))
        })
}

/// Splits a make rule at spaces. A backslash escapes a space.
fn split_sources(rule: &str) -> Vec<String> {
    let mut words = vec![String::new()];
    let mut chars = rule.chars();
    while let Some(next) = chars.next() {
        match next {
            '\\' => words.last_mut().expect("never empty").extend(chars.next()),
            ' ' => words.push(String::new()),
            other => words.last_mut().expect("never empty").push(other),
        }
    }
    words.retain(|word| !word.is_empty());
    words
}

fn modified(file: &Path) -> Option<SystemTime> {
    fs::metadata(file).and_then(|data| data.modified()).ok()
}
