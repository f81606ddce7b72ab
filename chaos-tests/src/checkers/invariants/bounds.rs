//! Resource limits of nodes: memory, open files and threads.
//!
//! Source: P11 (bounded). Memory is measured as the resident set: what the kernel would count
//! against a limit, minus what it can reclaim.

use std::{
    collections::BTreeMap,
    fs,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use anyhow::{Result, bail};
use parking_lot::Mutex;

/// Resource usage of one process at one moment.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Sample {
    pub rss_bytes: u64,
    /// The peak of `rss_bytes` since the process started.
    pub rss_peak_bytes: u64,
    /// The part of `rss_bytes` that is not file-backed: heap and stacks, but not the program's
    /// code.
    pub anonymous_bytes: u64,
    pub files: u64,
    pub threads: u64,
}

/// Resource limits of a process.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub rss_bytes: u64,
    pub files: u64,
    pub threads: u64,
}

/// The samples of each process, by process ID.
pub type Series = BTreeMap<u32, Vec<Sample>>;

/// Returns the current resource usage of a process, or `None` if the process does not exist.
#[must_use]
pub fn sample(pid: u32) -> Option<Sample> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let number = |name: &str| -> Option<u64> {
        let line = status.lines().find_map(|line| line.strip_prefix(name))?;
        line.split_whitespace().next()?.parse().ok()
    };
    Some(Sample {
        // A zombie process has no memory fields.
        rss_bytes: number("VmRSS:")? * 1024,
        rss_peak_bytes: number("VmHWM:")? * 1024,
        anonymous_bytes: number("RssAnon:")? * 1024,
        files: fs::read_dir(format!("/proc/{pid}/fd")).ok()?.count() as u64,
        threads: number("Threads:")?,
    })
}

/// Takes samples until it is finished or dropped.
pub struct Watch {
    stop: Arc<AtomicBool>,
    series: Arc<Mutex<Series>>,
    thread: Option<JoinHandle<()>>,
}

impl Watch {
    /// Starts sampling the processes that `pids` returns. The set may change between samples.
    pub fn start(period: Duration, pids: impl Fn() -> Vec<u32> + Send + 'static) -> Result<Watch> {
        let stop = Arc::new(AtomicBool::new(false));
        let series = Arc::new(Mutex::new(Series::new()));
        let stopped = stop.clone();
        let shared = series.clone();
        let thread = thread::Builder::new()
            .name("bounds".into())
            .spawn(move || {
                while !stopped.load(Ordering::Relaxed) {
                    for pid in pids() {
                        if let Some(sample) = sample(pid) {
                            shared.lock().entry(pid).or_default().push(sample);
                        }
                    }
                    thread::park_timeout(period);
                }
            })?;
        Ok(Watch {
            stop,
            series,
            thread: Some(thread),
        })
    }

    /// Stops sampling and returns all samples.
    #[must_use]
    pub fn finish(mut self) -> Series {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            thread.thread().unpark();
            // If the thread has panicked, the earlier samples are still valid.
            let _ = thread.join();
        }
        self.series.lock().clone()
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// Returns the highest peak memory usage of any process, in bytes.
#[must_use]
pub fn rss_peak(series: &Series) -> u64 {
    let samples = series.values().flatten();
    let peaks = samples.map(|sample| sample.rss_peak_bytes);
    peaks.max().unwrap_or(0)
}

/// Fails if a process exceeded a limit.
pub fn check(series: &Series, limits: Limits) -> Result<()> {
    let mut faults = Vec::new();
    for (pid, samples) in series {
        let peak = |of: fn(&Sample) -> u64| samples.iter().map(of).max();
        for (what, peak, limit) in [
            (
                "bytes of memory",
                peak(|s| s.rss_peak_bytes),
                limits.rss_bytes,
            ),
            ("open files", peak(|s| s.files), limits.files),
            ("threads", peak(|s| s.threads), limits.threads),
        ] {
            let peak = peak.unwrap_or(0);
            if peak > limit {
                faults.push(format!("process {pid} had {peak} {what}, limit {limit}"));
            }
        }
    }
    if !faults.is_empty() {
        bail!("{}", faults.join("\n"));
    }
    Ok(())
}
