//! A trial is one run of a test that starts processes. It has a temporary directory, progress lines
//! and a watchdog, and it kills its processes when it ends.

use std::{
    collections::BTreeSet,
    fmt::Display,
    fs,
    io::{self, Write},
    panic,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process_group};

use crate::harness::{process::sweep, program, skip::skip, slots, tools::Missing};

/// Lines of each log that a failed trial shows.
const TAIL_LINES: usize = 25;

/// How deep to search the trial's directory for logs. This covers a cluster directory, a node
/// directory and the node's log directory.
const LOG_DEPTH: usize = 4;

/// How long the body may take to notice that the watchdog killed its processes. After that, its
/// thread is abandoned.
const GRACE: Duration = Duration::from_secs(20);

/// A running trial. Clones refer to the same trial.
#[derive(Clone)]
pub struct Trial {
    shared: Arc<Shared>,
}

struct Shared {
    name: &'static str,
    dir: PathBuf,
    start: Instant,
    /// The last progress line, for the watchdog.
    last: Mutex<(String, Instant)>,
    /// Process groups that this trial started and has not yet reaped.
    groups: Mutex<BTreeSet<i32>>,
    /// Whether to keep the directory even if the trial succeeds.
    keep_dir: AtomicBool,
}

impl Trial {
    /// Runs `body` under a watchdog, in its own directory.
    ///
    /// Only a few trials run concurrently (`WEIR_TEST_CLUSTERS`). The wait for a slot does not
    /// count towards `limit`.
    ///
    /// Panics if the body returns an error, panics, or does not finish within `limit`. In those
    /// cases it kills the trial's process groups, prints the tails of its logs, and keeps its
    /// directory. Otherwise it removes the directory. A [`Missing`] error skips the test.
    pub fn run<F>(name: &'static str, limit: Duration, body: F)
    where
        F: FnOnce(&Trial) -> Result<()> + Send + 'static,
    {
        let _slot = slots::one();
        Trial::assert_passes(name, limit, body);
    }

    /// Like [`run`](Self::run), while no other trial of this process runs. For tests that depend on
    /// timing.
    pub fn run_exclusive<F>(name: &'static str, limit: Duration, body: F)
    where
        F: FnOnce(&Trial) -> Result<()> + Send + 'static,
    {
        let _slots = slots::all();
        Trial::assert_passes(name, limit, body);
    }

    fn assert_passes<F>(name: &'static str, limit: Duration, body: F)
    where
        F: FnOnce(&Trial) -> Result<()> + Send + 'static,
    {
        if let Err((error, kept)) = Trial::attempt(name, limit, body) {
            if error.is::<Missing>() {
                // The directory holds nothing but an installer's output.
                let _ = fs::remove_dir_all(kept);
                return skip(&format!("{error:#}"));
            }
            panic!(
                "{name}: {error:#}\n{name}: everything is kept in {}",
                kept.display()
            );
        }
    }

    /// Like [`run`](Self::run), but starts immediately, and returns an error with the directory that
    /// was kept.
    pub fn attempt<F>(
        name: &'static str,
        limit: Duration,
        body: F,
    ) -> std::result::Result<(), (anyhow::Error, PathBuf)>
    where
        F: FnOnce(&Trial) -> Result<()> + Send + 'static,
    {
        let dir = tempfile::Builder::new()
            .prefix(&format!("weir-{name}-"))
            .tempdir()
            .expect("a temporary directory can be created");
        let trial = Trial {
            shared: Arc::new(Shared {
                name,
                // Use the canonical path, as the child processes do.
                dir: dir
                    .path()
                    .canonicalize()
                    .expect("the directory was just created"),
                start: Instant::now(),
                last: Mutex::new(("start".into(), Instant::now())),
                groups: Mutex::default(),
                keep_dir: AtomicBool::new(false),
            }),
        };
        let outcome = trial.watch(limit, body);
        trial.kill_all();
        if let Err(error) = outcome {
            // The cause comes first, because the logs are long and CI may cut the output.
            trial.step(machine_pressure());
            trial.step(format!("failed: {error:#}"));
            trial.show_logs();
            return Err((error, dir.keep()));
        }
        trial.step("done");
        if trial.shared.keep_dir.load(Ordering::Relaxed) {
            let _ = dir.keep();
        }
        Ok(())
    }

    fn watch<F>(&self, limit: Duration, body: F) -> Result<()>
    where
        F: FnOnce(&Trial) -> Result<()> + Send + 'static,
    {
        let (done, outcome) = mpsc::channel();
        let inner = self.clone();
        thread::Builder::new()
            .name(self.shared.name.into())
            .spawn(move || {
                let result = panic::catch_unwind(panic::AssertUnwindSafe(|| body(&inner)));
                // The receiver is gone if the watchdog has abandoned this thread.
                let _ = done.send(result);
            })?;
        let ended = match outcome.recv_timeout(limit) {
            Ok(ended) => ended,
            Err(_) => {
                let (step, since) = self.shared.last.lock().clone();
                self.kill_all();
                let after = match outcome.recv_timeout(GRACE) {
                    Ok(Ok(Err(error))) => format!("; once its processes were killed: {error:#}"),
                    _ => String::new(),
                };
                let waited = since.elapsed().as_secs();
                return Err(anyhow!(
                    "hung: timed out after {} s, with the last {waited} s spent in \"{step}\"{after}",
                    limit.as_secs()
                ));
            }
        };
        ended.unwrap_or_else(|panic| {
            let text = panic
                .downcast_ref::<String>()
                .map(String::as_str)
                .or_else(|| panic.downcast_ref::<&str>().copied())
                .unwrap_or("a panic without a message");
            Err(anyhow!("{text}"))
        })
    }

    /// Prints a progress line. A test shows it if it fails, or with `--nocapture`.
    pub fn step(&self, what: impl Display) {
        let text = what.to_string();
        let at = self.shared.start.elapsed().as_secs_f32();
        print(format_args!("[{at:6.1}s] {}: {text}", self.shared.name));
        *self.shared.last.lock() = (text, Instant::now());
    }

    /// Keeps the directory even if the trial succeeds.
    pub fn keep(&self) {
        self.shared.keep_dir.store(true, Ordering::Relaxed);
    }

    /// Returns the trial's directory.
    pub fn dir(&self) -> &Path {
        &self.shared.dir
    }

    /// Registers a process group to kill when the trial ends, unless it is
    /// [`release`](Self::release)d first.
    pub(crate) fn adopt(&self, group: Pid) {
        self.shared
            .groups
            .lock()
            .insert(group.as_raw_nonzero().get());
    }

    /// Unregisters a process group that has been reaped, since its ID may be reused.
    pub(crate) fn release(&self, group: Pid) {
        self.shared
            .groups
            .lock()
            .remove(&group.as_raw_nonzero().get());
    }

    /// Kills every process group of the trial. Also kills any process with the trial's directory on
    /// its command line, because nodes have their own groups.
    fn kill_all(&self) {
        for raw in self.shared.groups.lock().iter() {
            if let Some(group) = Pid::from_raw(*raw) {
                // This fails only if the whole group has already exited.
                let _ = kill_process_group(group, Signal::KILL);
            }
        }
        sweep(self.dir());
    }

    fn show_logs(&self) {
        for log in logs_below(self.dir(), LOG_DEPTH) {
            let tail = tail(&log, TAIL_LINES);
            if !tail.is_empty() {
                print(format_args!("--- end of {}\n{tail}", log.display()));
            }
        }
    }
}

/// Returns the share of recent time in which tasks waited for a processor or a disk, as Linux
/// reports it. That tells a stalled machine from a fault of the program.
fn machine_pressure() -> String {
    let [cpu, io] = ["cpu", "io"].map(|resource| {
        let text = fs::read_to_string(format!("/proc/pressure/{resource}"));
        text.map_or("unknown".into(), |text| text.trim().replace('\n', ", "))
    });
    format!("CPU pressure: {cpu}; I/O pressure: {io}")
}

/// Prints a line to standard error. The test runner captures only `eprintln!`, which would make
/// `chaos` panic on a closed pipe.
#[expect(clippy::print_stderr, reason = "the line is shown if a test fails")]
pub(crate) fn print(line: impl Display) {
    if program::is_test() {
        eprintln!("{line}")
    } else {
        drop(writeln!(io::stderr(), "{line}"))
    }
}

/// Returns the last `lines` lines of a file, or nothing if it cannot be read.
pub fn tail(file: &Path, lines: usize) -> String {
    let bytes = fs::read(file).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let all: Vec<&str> = text.lines().collect();
    all[all.len().saturating_sub(lines)..].join("\n")
}

/// Returns the `*.log` files below `dir`. Skips `machines` directories, because the error already
/// includes a client's output.
fn logs_below(dir: &Path, depth: usize) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        let is_dir = entry.file_type().is_ok_and(|kind| kind.is_dir());
        if is_dir && depth > 1 && entry.file_name() != "machines" {
            found.extend(logs_below(&path, depth - 1));
        } else if !is_dir && path.extension().is_some_and(|end| end == "log") {
            found.push(path);
        }
    }
    found.sort();
    found
}
