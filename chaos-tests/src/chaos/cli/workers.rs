//! Worker pool: scenario runs in processes of their own, a few at a time.

use std::{
    env,
    fs::{self, File},
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use parking_lot::Mutex;

use crate::{
    chaos::{run::Report, scenario::Scenario},
    harness::{process::wait_or_kill, trial::tail},
};

/// Limit of a run, after which it is killed.
const RUN_LIMIT: Duration = Duration::from_secs(960);

/// Lines of output that are shown of a run that ended without a report.
const TAIL_LINES: usize = 12;

/// A run to be made.
#[derive(Clone, Copy)]
pub(super) struct Task {
    pub(super) scenario: &'static Scenario,
    pub(super) seed: u64,
    /// See [`Work::fetches_times`](crate::chaos::scenario::Work::fetches_times).
    pub(super) fetches_times: u32,
}

/// Takes tasks from `next` until there are none, `at_once` at a time, and
/// hands each report to `told`.
pub(super) fn run_all(
    at_once: usize,
    next: impl FnMut() -> Option<Task> + Send,
    told: impl FnMut(Report) + Send,
) {
    let (next, told) = (Mutex::new(next), Mutex::new(told));
    thread::scope(|scope| {
        for _ in 0..at_once.max(1) {
            scope.spawn(|| {
                while let Some(task) = take(&next) {
                    let report = run(task, |_| ());
                    let mut told = told.lock();
                    told(report);
                }
            });
        }
    });
}

fn take(next: &Mutex<impl FnMut() -> Option<Task>>) -> Option<Task> {
    // Dropped before the task is run.
    let mut next = next.lock();
    next()
}

/// Makes a run in a process of its own, whose command `prepare` may change.
pub(super) fn run(task: Task, prepare: impl FnOnce(&mut Command)) -> Report {
    let start = Instant::now();
    attempt(task, prepare).unwrap_or_else(|error| Report {
        scenario: task.scenario.name.into(),
        seed: task.seed,
        fetches_times: task.fetches_times,
        seconds: start.elapsed().as_secs_f64(),
        problems: vec![format!("{error:#}")],
        ..Report::default()
    })
}

fn attempt(task: Task, prepare: impl FnOnce(&mut Command)) -> Result<Report> {
    let Task { scenario, seed, .. } = task;
    let dir = tempfile::tempdir()?;
    let (report, output) = (dir.path().join("report.json"), dir.path().join("output"));
    let log = File::create(&output)?;
    let mut command = Command::new(env::current_exe()?);
    command
        .args(["run", "--scenario", scenario.name])
        .args(["--seed", &seed.to_string()])
        .args(["--fetches-times", &task.fetches_times.to_string()])
        .arg("--report")
        .arg(&report)
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log);
    prepare(&mut command);
    // What a run started dies with it.
    let status = wait_or_kill(command.spawn()?, RUN_LIMIT)?;
    let report = Report::load(&report).with_context(|| {
        let said = tail(&output, TAIL_LINES);
        format!("it ended with {status} and left no report; at last it said\n{said}")
    })?;
    if let Some(kept) = &report.kept {
        fs::copy(&output, kept.join("output.log"))?;
    }
    Ok(report)
}
