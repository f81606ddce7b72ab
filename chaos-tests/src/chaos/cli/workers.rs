//! A worker pool that runs a few scenarios concurrently, each in its own process.

use std::{
    env,
    fs::{self, File},
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use parking_lot::Mutex;

use super::print_line;
use crate::{
    chaos::{
        run::{Report, Verdict, contention::MAX_REPEATS},
        scenario::Scenario,
    },
    harness::{process::wait_or_kill, trial::tail},
};

/// Time after which a run is killed.
const RUN_TIMEOUT: Duration = Duration::from_secs(960);

/// Number of output lines to show for a run that ended without a report.
const TAIL_LINES: usize = 12;

/// The parameters of one run.
#[derive(Clone, Copy)]
pub(super) struct Task {
    pub(super) scenario: &'static Scenario,
    pub(super) seed: u64,
    /// See [`Work::fetches_times`](crate::chaos::scenario::Work::fetches_times).
    pub(super) fetches_times: u32,
}

/// Runs the tasks from `next`, `concurrency` at a time, and passes each report to `on_report`.
///
/// Inconclusive runs are repeated at the end, one at a time, since the concurrent runs may have
/// overloaded the machine themselves. If a run stays inconclusive, no further one is repeated.
pub(super) fn run_all(
    concurrency: usize,
    next: impl FnMut() -> Option<Task> + Send,
    on_report: impl FnMut(Report) + Send,
) {
    let next = Mutex::new(next);
    let on_report = Mutex::new(on_report);
    let inconclusive = Mutex::new(Vec::new());
    thread::scope(|scope| {
        for _ in 0..concurrency.max(1) {
            scope.spawn(|| {
                while let Some(task) = take(&next) {
                    let report = run(task, |_| ());
                    if report.verdict() == Verdict::Inconclusive {
                        inconclusive.lock().push((task, report));
                    } else {
                        on_report.lock()(report);
                    }
                }
            });
        }
    });
    let mut on_report = on_report.into_inner();
    let mut is_overloaded = false;
    for (task, mut report) in inconclusive.into_inner() {
        if !is_overloaded {
            report = repeat_while_inconclusive(report, Report::verdict, |last| {
                print_line(format!("repeating: {last}"));
                run(task, |_| ())
            });
            is_overloaded = report.verdict() == Verdict::Inconclusive;
        }
        on_report(report);
    }
}

/// Replaces an inconclusive outcome with that of another run, at most `MAX_REPEATS` times.
pub fn repeat_while_inconclusive<T>(
    mut outcome: T,
    verdict: impl Fn(&T) -> Verdict,
    mut repeat: impl FnMut(&T) -> T,
) -> T {
    for _ in 0..MAX_REPEATS {
        if verdict(&outcome) != Verdict::Inconclusive {
            break;
        }
        outcome = repeat(&outcome);
    }
    outcome
}

fn take(next: &Mutex<impl FnMut() -> Option<Task>>) -> Option<Task> {
    // The lock is released before the task runs.
    let mut next = next.lock();
    next()
}

/// Runs a task in a child process. `prepare` may modify the command first.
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
    let report = dir.path().join("report.json");
    let output = dir.path().join("output");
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
    // The processes that a run has started exit when the run does.
    let status = wait_or_kill(command.spawn()?, RUN_TIMEOUT)?;
    let report = Report::load(&report).with_context(|| {
        let last_lines = tail(&output, TAIL_LINES);
        format!("the run ended with {status} and left no report; its last output:\n{last_lines}")
    })?;
    if let Some(kept) = &report.kept {
        fs::copy(&output, kept.join("output.log"))?;
    }
    Ok(report)
}
