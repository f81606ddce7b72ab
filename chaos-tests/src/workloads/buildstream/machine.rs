//! A simulated developer machine: a home directory with its own BuildStream caches and
//! configuration.

use std::{
    cell::Cell,
    env, fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};

use super::{
    install::{BuildStream, Release},
    project::Project,
    remotes::{Remotes, directory_settings},
};
use crate::{
    Trial,
    checkers::tree::{self, Tree},
    harness::{process::run, tools::require, trial::tail},
};

/// Timeout of one `bst` command. It normally takes seconds, and BuildStream's own timeouts add up
/// to 20 s if a remote is down.
const BST_TIMEOUT: Duration = Duration::from_secs(120);

/// Elements that a command includes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deps {
    /// The element itself.
    None,
    /// The element and all its dependencies, which makes three elements for `app.bst`.
    All,
}

impl Deps {
    fn as_arg(self) -> &'static str {
        match self {
            Deps::None => "none",
            Deps::All => "all",
        }
    }
}

/// Options that make `bst` cache and pull build trees.
const BUILD_TREES: &[&str] = &["--cache-buildtrees", "always", "--pull-buildtrees"];

/// A machine with BuildStream on it.
pub struct Machine {
    trial: Trial,
    bst: BuildStream,
    name: String,
    home: PathBuf,
    runs: Cell<u32>,
    build_trees: bool,
    max_open_files: Option<u32>,
    timeout: Duration,
}

impl Machine {
    /// Creates a machine with empty caches. `name` must be unique within the trial.
    pub fn new(trial: &Trial, bst: &BuildStream, name: &str, remotes: &Remotes) -> Result<Machine> {
        let home = trial.dir().join("machines").join(name);
        fs::create_dir_all(home.parent().context("the home directory has no parent")?)?;
        fs::create_dir(&home).with_context(|| format!("cannot create the machine {name}"))?;
        let machine = Machine {
            trial: trial.clone(),
            bst: bst.clone(),
            name: name.to_owned(),
            home,
            runs: Cell::new(0),
            build_trees: false,
            max_open_files: None,
            timeout: BST_TIMEOUT,
        };
        machine.point_at(remotes)?;
        Ok(machine)
    }

    /// Removes the machine with its caches.
    pub fn remove(self) -> Result<()> {
        Ok(fs::remove_dir_all(&self.home)?)
    }

    /// Makes the machine cache the build tree of each artifact that it builds or pulls.
    #[must_use]
    pub fn with_build_trees(self) -> Machine {
        Machine {
            build_trees: true,
            ..self
        }
    }

    /// Limits the open files of its builds. A sandbox can see the limit, but no cache key depends on it.
    #[must_use]
    pub fn with_max_open_files(self, limit: u32) -> Machine {
        Machine {
            max_open_files: Some(limit),
            ..self
        }
    }

    /// Replaces the timeout of each command, for a large project.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Machine {
        Machine { timeout, ..self }
    }

    /// Makes a new machine use this directory as its local cache, which outlives the machine.
    pub(crate) fn with_cache(self, dir: &Path) -> Result<Machine> {
        fs::create_dir_all(dir)?;
        symlink(dir, self.home.join("cache"))?;
        Ok(self)
    }

    /// Returns the cache keys of an element and all its dependencies.
    pub fn keys(&self, project: &Project, element: &str) -> Result<Vec<String>> {
        self.keys_of(project, element, Deps::All)
    }

    /// Returns the cache key of an element.
    pub fn key(&self, project: &Project, element: &str) -> Result<String> {
        Ok(self.keys_of(project, element, Deps::None)?.remove(0))
    }

    fn keys_of(&self, project: &Project, element: &str, deps: Deps) -> Result<Vec<String>> {
        let words = [
            "show",
            "--deps",
            deps.as_arg(),
            "--format",
            "%{full-key}",
            element,
        ];
        let shown = self.bst(project, &words)?;
        let is_key = |line: &&str| line.len() == 64 && line.bytes().all(|b| b.is_ascii_hexdigit());
        let keys: Vec<_> = shown
            .text
            .lines()
            .filter(is_key)
            .map(str::to_owned)
            .collect();
        ensure!(keys.len() == element_count(deps) as usize, "{}", shown.text);
        Ok(keys)
    }

    /// Replaces the configured servers, and keeps the local caches.
    pub fn point_at(&self, remotes: &Remotes) -> Result<()> {
        Ok(fs::write(
            self.config(),
            remotes.config(self.bst.release, &self.home),
        )?)
    }

    /// Pastes `servers` into BuildStream 2's configuration as a user would, and keeps the local
    /// caches.
    pub fn paste(&self, servers: &str) -> Result<()> {
        Ok(fs::write(
            self.config(),
            directory_settings(&self.home) + servers,
        )?)
    }

    /// Returns the total size of the blobs in BuildStream 2's local cache.
    pub fn cached_bytes(&self) -> Result<u64> {
        let mut total = 0;
        for directory in fs::read_dir(self.home.join("cache/cas/objects"))? {
            for blob in fs::read_dir(directory?.path())? {
                total += blob?.metadata()?.len();
            }
        }
        Ok(total)
    }

    /// Empties all caches of this machine.
    pub fn forget(&self) -> Result<()> {
        Ok(fs::remove_dir_all(self.home.join("cache"))?)
    }

    /// Builds an element and its dependencies, and pushes the results if a server is configured.
    pub fn build(&self, project: &Project, element: &str) -> Result<Queues> {
        self.bst(project, &["build", element])
    }

    /// Pushes artifacts, and fails if any of them is skipped.
    pub fn push(&self, project: &Project, element: &str, deps: Deps) -> Result<()> {
        self.artifact(project, "push", element, deps)
    }

    /// Pulls artifacts, and fails if any of them is not pulled. BuildStream itself only skips an
    /// artifact that is missing on the server.
    pub fn pull(&self, project: &Project, element: &str, deps: Deps) -> Result<()> {
        self.artifact(project, "pull", element, deps)
    }

    /// Like [`Self::pull`], but a missing artifact is not an error. Returns `true` if all artifacts
    /// were pulled.
    pub fn try_pull(&self, project: &Project, element: &str, deps: Deps) -> Result<bool> {
        let words = ["artifact", "pull", "--deps", deps.as_arg(), element];
        let queues = self.bst(project, &words)?;
        queues.ensure_none_failed("Pull")?;
        Ok(queues.ensure_counts("Pull", element_count(deps), 0).is_ok())
    }

    fn artifact(&self, project: &Project, verb: &str, element: &str, deps: Deps) -> Result<()> {
        let words = [verb, "--deps", deps.as_arg(), element];
        let queues = match self.bst.release {
            Release::OneFour | Release::One => self.bst(project, &words)?,
            Release::Two => self.bst(project, &[&["artifact"], &words[..]].concat())?,
        };
        let name = if verb == "push" { "Push" } else { "Pull" };
        queues.ensure_counts(name, element_count(deps), 0)
    }

    /// Returns the contents of an artifact. To test a pull, call [`Self::pull`] first, because
    /// BuildStream 2 silently pulls whatever a checkout needs.
    pub fn checkout(&self, project: &Project, element: &str) -> Result<Tree> {
        let dir = self.scratch("checkout")?;
        let to = dir.to_str().context("the path is not UTF-8")?;
        match self.bst.release {
            Release::OneFour | Release::One => {
                self.bst(project, &["checkout", "--deps", "none", element, to])?
            }
            Release::Two => {
                let words = [
                    "artifact",
                    "checkout",
                    "--deps",
                    "none",
                    "--directory",
                    to,
                    element,
                ];
                self.bst(project, &words)?
            }
        };
        tree::read(&dir)
    }

    /// Looks up the current version of an element's sources and writes it into the project. Like
    /// all source commands, this needs BuildStream 2.
    pub fn source_track(&self, project: &Project, element: &str) -> Result<()> {
        self.bst(project, &["source", "track", element]).map(drop)
    }

    /// Fetches the sources of an element and its dependencies, from a source server or from
    /// upstream.
    pub fn source_fetch(&self, project: &Project, element: &str) -> Result<()> {
        let queues = self.bst(project, &["source", "fetch", "--deps", "all", element])?;
        queues.ensure_counts("Fetch", element_count(Deps::All), 0)
    }

    /// Pushes the sources of an element and its dependencies.
    pub fn source_push(&self, project: &Project, element: &str) -> Result<()> {
        let queues = self.bst(project, &["source", "push", "--deps", "all", element])?;
        queues.ensure_counts("Src-push", element_count(Deps::All), 0)
    }

    /// Returns the sources of an element as they are staged for a build.
    pub fn source_checkout(&self, project: &Project, element: &str) -> Result<Tree> {
        let dir = self.scratch("sources")?;
        let to = dir.to_str().context("the path is not UTF-8")?;
        self.bst(project, &["source", "checkout", "--directory", to, element])?;
        tree::read(&dir)
    }

    fn config(&self) -> PathBuf {
        self.home.join("buildstream.conf")
    }

    /// Returns an unused path for the output of a command.
    fn scratch(&self, what: &str) -> Result<PathBuf> {
        Ok(self.home.join(format!("{what}-{}", self.runs.get())))
    }

    /// Returns `true` if the last command could not push because a node without a quorum rejected
    /// BuildStream's push probe.
    pub(crate) fn was_rejected_without_quorum(&self) -> Result<bool> {
        Ok(self
            .last_output()?
            .contains("this cache cannot accept pushes now"))
    }

    /// Returns what the last command printed, even if it failed.
    pub fn last_output(&self) -> Result<String> {
        let log = fs::read(self.log(self.runs.get()))?;
        Ok(String::from_utf8_lossy(&log).into_owned())
    }

    fn log(&self, run: u32) -> PathBuf {
        self.home.join(format!("bst-{run}.log"))
    }

    /// Runs a `bst` command in a project, and fails if the command fails.
    pub fn bst(&self, project: &Project, words: &[&str]) -> Result<Queues> {
        let number = self.runs.get() + 1;
        self.runs.set(number);
        let title = format!("{}: bst {}", self.name, words.join(" "));
        self.trial.step(&title);
        let mut command = Command::new(&self.bst.bst);
        if let Some(limit) = self.max_open_files {
            command = Command::new(require("prlimit", "util-linux")?);
            command.arg(format!("--nofile={limit}")).arg(&self.bst.bst);
        }
        command
            .args([
                "--no-interactive",
                "--no-colors",
                "--error-lines",
                "60",
                "--directory",
            ])
            .arg(&project.dir)
            .arg("--config")
            .arg(self.config())
            .args(if self.build_trees { BUILD_TREES } else { &[] })
            .args(words)
            .env("HOME", &self.home)
            .env("LC_ALL", "C.UTF-8");
        for (name, subdirectory) in [
            ("XDG_CACHE_HOME", "xdg/cache"),
            ("XDG_CONFIG_HOME", "xdg/config"),
            ("XDG_DATA_HOME", "xdg/data"),
        ] {
            command.env(name, self.home.join(subdirectory));
        }
        // bwrap and fusermount may be in directories that are not on an ordinary user's PATH.
        let path = env::var("PATH").unwrap_or_default();
        command.env("PATH", format!("{path}:/usr/sbin:/sbin:/usr/bin:/bin"));
        let log = self.log(number);
        let text = run(&self.trial, &title, command, &log, self.timeout)?;
        Ok(Queues { title, text, log })
    }
}

fn element_count(deps: Deps) -> u32 {
    match deps {
        Deps::None => 1,
        Deps::All => 3,
    }
}

/// Counts of processed, skipped and failed elements that a run of `bst` prints for each
/// queue.
pub struct Queues {
    title: String,
    text: String,
    log: PathBuf,
}

impl Queues {
    /// Returns how many elements the queue `name` processed, and how many it skipped.
    pub fn counts(&self, name: &str) -> Result<[u64; 2]> {
        let line = self.line(name).unwrap_or_else(|| "0 0".into());
        let mut numbers = line
            .split([' ', ','])
            .filter_map(|as_arg| as_arg.parse().ok());
        match [numbers.next(), numbers.next()] {
            [Some(processed), Some(skipped)] => Ok([processed, skipped]),
            _ => bail!("{}: the {name} queue reports {line:?}", self.title),
        }
    }

    /// Fails unless the queue `name` has exactly these counts and no failures. A push skips what
    /// the server already has.
    pub fn ensure_counts(&self, name: &str, processed: u32, skipped: u32) -> Result<()> {
        let line = self.line(name).unwrap_or_else(|| "nothing".into());
        let wanted = format!("processed {processed}, skipped {skipped}, failed 0");
        if line != wanted {
            bail!(
                "{}: the {name} queue reports \"{line}\", not \"{wanted}\"\n{}",
                self.title,
                tail(&self.log, 60)
            );
        }
        Ok(())
    }

    /// Fails if the queue `name` reports a failed element.
    pub fn ensure_none_failed(&self, name: &str) -> Result<()> {
        let line = self.line(name).unwrap_or_else(|| "nothing".into());
        if !line.ends_with(", failed 0") {
            bail!(
                "{}: the {name} queue reports \"{line}\"\n{}",
                self.title,
                tail(&self.log, 60)
            );
        }
        Ok(())
    }

    fn line(&self, name: &str) -> Option<String> {
        let title = format!("{name} Queue:");
        self.text
            .lines()
            .rev()
            .find_map(|line| line.trim().strip_prefix(&title))
            // BuildStream aligns the columns with spaces.
            .map(|line| Vec::from_iter(line.split_whitespace()).join(" "))
    }
}
