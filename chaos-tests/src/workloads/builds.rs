//! A loop of real BuildStream builds that runs while the cluster changes. Each round pushes a build
//! through one node and pulls a build from another.
//!
//! No build may fail. A pull may miss while blobs move to new owners. A miss costs time but breaks
//! no build, so misses are only counted.

use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use anyhow::{Context, Result, anyhow, bail};
use parking_lot::{Mutex, MutexGuard};

use crate::{
    Trial,
    checkers::tree::{self, Tree},
    harness::wait::until,
    workloads::{
        buildstream::{BuildStream, Deps, Machine, Project, Release, Remotes},
        node_gate::Gate,
    },
};

/// Number of elements in the project.
const ELEMENTS: u32 = 3;

/// Number of builds that the loop makes unless [more](Builds::more) is called. After that it only
/// pulls, because the final check pulls every build from every node, which is slow.
const INITIAL_BUILDS: usize = 5;

/// Timeout for a build to reach a node that has a quorum.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(120);

/// Timeout for installing BuildStream with pip.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(900);

/// Installs BuildStream. On failure, the error says what is missing on this machine.
pub fn available() -> Result<()> {
    let install = |trial: &Trial| BuildStream::install(trial, Release::Two).map(drop);
    Trial::attempt("buildstream", INSTALL_TIMEOUT, install).map_err(|(error, trial_dir)| {
        // The trial's directory contains only pip's output.
        let _ = fs::remove_dir_all(trial_dir);
        error
    })
}

/// A build loop, which runs until it is finished or dropped.
pub struct Builds {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<Result<Project>>>,
}

struct Shared {
    stop: AtomicBool,
    /// Number of builds that the loop may make.
    budget: AtomicUsize,
    // This blocking mutex is held only to add or read results.
    done: Mutex<BuildResults>,
}

/// The trial and the BuildStream installation that builds use.
#[derive(Clone)]
pub(crate) struct Builders {
    pub trial: Trial,
    pub bst: BuildStream,
}

/// Results of the loop's builds and pulls.
#[derive(Default)]
pub struct BuildResults {
    /// Contents of `app.bst`, indexed by the variant of the project.
    pub trees: Vec<Tree>,
    /// Number of pulls that missed.
    pub missed: usize,
}

impl BuildResults {
    /// Pulls each build on a machine with an empty cache, and compares it byte for byte. The nodes
    /// are used round-robin.
    pub(crate) fn pull_in_turn(
        &self,
        builders: &Builders,
        project: &Project,
        urls: &[String],
    ) -> Result<()> {
        for (variant, expected) in self.trees.iter().enumerate() {
            let url = &urls[variant % urls.len()];
            let name = format!("last-{variant}");
            let remotes = Remotes::artifacts_listed_twice(url);
            let machine = Machine::new(&builders.trial, &builders.bst, &name, &remotes)?;
            project.change_to(variant as u64)?;
            machine.pull(project, "app.bst", Deps::None)?;
            tree::same(expected, &machine.checkout(project, "app.bst")?)?;
        }
        Ok(())
    }
}

impl Builds {
    /// Starts building `project`, which nothing else may change meanwhile. With `has_partitions`, a
    /// build that starts on a node without a quorum is repeated, because it pushes nothing. Pulls
    /// must not fail even on such a node.
    pub fn start(
        trial: &Trial,
        bst: &BuildStream,
        project: Project,
        gate: Arc<Gate>,
        has_partitions: bool,
    ) -> Result<Builds> {
        let shared = Arc::new(Shared {
            stop: AtomicBool::new(false),
            budget: AtomicUsize::new(INITIAL_BUILDS),
            done: Mutex::default(),
        });
        let inner = shared.clone();
        let trial = trial.clone();
        let bst = bst.clone();
        let thread = thread::Builder::new()
            .name("builds".into())
            .spawn(move || {
                let developers = Developers {
                    builder: Machine::new(&trial, &bst, "builder", &Remotes::none())?,
                    trial,
                    bst,
                    project,
                    gate,
                    has_partitions,
                    shared: inner,
                };
                let mut turn = 0;
                while developers.run_round(turn)? {
                    turn += 1;
                }
                Ok(developers.project)
            })?;
        Ok(Builds {
            shared,
            thread: Some(thread),
        })
    }

    /// Returns the number of builds that have been pushed.
    pub fn done(&self) -> usize {
        self.shared.done().trees.len()
    }

    /// Waits until `count` more builds have been pushed. Fails if a build fails.
    pub fn more(&self, count: usize, timeout: Duration) -> Result<()> {
        let wanted = self.done() + count;
        self.shared.budget.fetch_max(wanted, Ordering::Relaxed);
        until(format!("{count} more builds"), timeout, || {
            if self.thread.as_ref().is_none_or(JoinHandle::is_finished) {
                bail!("a build failed");
            }
            Ok((self.done() >= wanted).then_some(()))
        })
    }

    /// Stops the loop after the current build, and returns the project and the results.
    pub fn finish(mut self) -> Result<(Project, BuildResults)> {
        self.shared.stop.store(true, Ordering::Relaxed);
        let thread = self
            .thread
            .take()
            .context("the build loop has already finished")?;
        let project = thread
            .join()
            .map_err(|_| anyhow!("the builds panicked"))?
            .context("a build failed while the cluster changed")?;
        let done = std::mem::take(&mut *self.shared.done());
        Ok((project, done))
    }
}

impl Drop for Builds {
    /// Tells the thread to stop after its current command, without waiting for it.
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

impl Shared {
    fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    fn done(&self) -> MutexGuard<'_, BuildResults> {
        self.done.lock()
    }
}

struct Developers {
    builder: Machine,
    trial: Trial,
    bst: BuildStream,
    project: Project,
    gate: Arc<Gate>,
    has_partitions: bool,
    shared: Arc<Shared>,
}

impl Developers {
    /// Runs one build and one pull. Returns `false` once the loop has been stopped.
    fn run_round(&self, turn: usize) -> Result<bool> {
        let built = self.shared.done().trees.len();
        if built < self.shared.budget.load(Ordering::Relaxed) && !self.build(turn, built)? {
            return Ok(false);
        }
        let Some(pass) = self.gate.enter(turn + 1, || self.shared.is_stopped()) else {
            return Ok(false);
        };
        let variant = self.shared.done().trees.len() - 1 - turn % 2 * (built / 2);
        self.project.change_to(variant as u64)?;
        let name = format!("reader-{turn}");
        let remotes = Remotes::artifacts_listed_twice(&pass.url);
        let reader = Machine::new(&self.trial, &self.bst, &name, &remotes)?;
        if reader.try_pull(&self.project, "app.bst", Deps::None)? {
            let pulled = reader.checkout(&self.project, "app.bst")?;
            tree::same(&self.shared.done().trees[variant], &pulled)?;
        } else {
            self.shared.done().missed += 1;
        }
        // A long run creates thousands of machines. The error is ignored because only root can
        // remove read-only directories.
        let _ = reader.remove();
        Ok(true)
    }

    fn build(&self, turn: usize, variant: usize) -> Result<bool> {
        let Some(pass) = self.gate.enter(turn, || self.shared.is_stopped()) else {
            return Ok(false);
        };
        self.project.change_to(variant as u64)?;
        self.builder
            .point_at(&Remotes::artifacts_listed_twice(&pass.url))?;
        let queues = until("a build with the cache", QUORUM_TIMEOUT, || {
            let queues = self.builder.build(&self.project, "app.bst")?;
            Ok(
                (!self.has_partitions || !self.builder.was_rejected_without_quorum()?)
                    .then_some(queues),
            )
        })?;
        if variant == 0 {
            queues.ensure_counts("Push", ELEMENTS, 0)?;
        } else {
            // Unchanged artifacts are already cached, but may be pushed again while their blobs
            // move between nodes. The counts therefore vary.
            queues.ensure_none_failed("Push")?;
        }
        let built = self.builder.checkout(&self.project, "app.bst")?;
        self.shared.done().trees.push(built);
        Ok(true)
    }
}
