//! Resource limits of nodes: memory, open files, threads, and growth.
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
    time::{Duration, Instant},
};

use anyhow::{Result, bail};
use parking_lot::{Mutex, MutexGuard};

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
    /// The maximum hourly growth of memory, as a fraction. It applies only to processes that ran
    /// for long enough.
    pub growth_per_hour: f64,
}

/// The minimum lifetime of a process whose growth is checked.
const MIN_LIFETIME: Duration = Duration::from_secs(10 * 60);

/// The samples of each process, by process ID.
pub type Series = BTreeMap<u32, Vec<(Duration, Sample)>>;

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
        let (stopped, shared) = (stop.clone(), series.clone());
        let start = Instant::now();
        let thread = thread::Builder::new()
            .name("bounds".into())
            .spawn(move || {
                while !stopped.load(Ordering::Relaxed) {
                    for pid in pids() {
                        if let Some(sample) = sample(pid) {
                            let mut series = lock(&shared);
                            let samples = series.entry(pid).or_default();
                            samples.push((start.elapsed(), sample));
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
        lock(&self.series).clone()
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// Locks the series. A panic elsewhere leaves it consistent, because samples are only appended.
fn lock(series: &Mutex<Series>) -> MutexGuard<'_, Series> {
    series.lock()
}

/// Returns the highest peak memory usage of any process, in bytes.
#[must_use]
pub fn rss_peak(series: &Series) -> u64 {
    let samples = series.values().flatten();
    let peaks = samples.map(|(_, sample)| sample.rss_peak_bytes);
    peaks.max().unwrap_or(0)
}

/// Fails if a process exceeded a limit.
pub fn check(series: &Series, limits: Limits) -> Result<()> {
    let mut faults = Vec::new();
    for (pid, samples) in series {
        let peak = |of: fn(&Sample) -> u64| samples.iter().map(|(_, s)| of(s)).max();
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
        if let Some(growth) = growth_per_hour(samples).filter(|it| *it > limits.growth_per_hour) {
            faults.push(format!(
                "the memory of process {pid} grew by a fraction of {growth:.3} per hour"
            ));
        }
    }
    if !faults.is_empty() {
        bail!("{}", faults.join("\n"));
    }
    Ok(())
}

/// Returns the hourly growth of a process's memory from the second quarter of its life to the last,
/// as a fraction. The first quarter is for filling its store and caches.
fn growth_per_hour(samples: &[(Duration, Sample)]) -> Option<f64> {
    let lifetime = samples.last()?.0 - samples.first()?.0;
    let quarter = samples.len() / 4;
    let early = median(&samples[quarter..2 * quarter])?;
    let late = median(&samples[3 * quarter..])?;
    let hours = lifetime.as_secs_f64() / 2.0 / 3_600.0;
    (lifetime >= MIN_LIFETIME).then_some((late - early) / early / hours)
}

/// Returns the median of the anonymous memory. File-backed pages are left out, because the kernel
/// can drop them, which would hide a leak.
fn median(samples: &[(Duration, Sample)]) -> Option<f64> {
    let mut bytes: Vec<u64> = samples.iter().map(|(_, s)| s.anonymous_bytes).collect();
    bytes.sort_unstable();
    bytes.get(bytes.len() / 2).map(|bytes| *bytes as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits {
        rss_bytes: 1 << 30,
        files: 10_000,
        threads: 1_000,
        growth_per_hour: 0.02,
    };

    /// Returns samples of processes that start at 100 MB. `share` gives their growth after a number
    /// of hours, as a fraction.
    fn grown(processes: u32, minutes: u32, share: fn(f64) -> f64) -> Series {
        let samples = (0..=minutes).map(|minute| {
            let sample = Sample {
                anonymous_bytes: (1e8 * (1.0 + share(f64::from(minute) / 60.0))) as u64,
                ..Sample::default()
            };
            (Duration::from_secs(60) * minute, sample)
        });
        (0..processes)
            .map(|pid| (pid, samples.clone().collect()))
            .collect()
    }

    #[test]
    fn a_watch_samples_the_current_process() {
        let me = std::process::id();
        let watch = Watch::start(Duration::from_millis(1), move || vec![me]).unwrap();
        let series = loop {
            if !lock(&watch.series).is_empty() {
                break watch.finish();
            }
            thread::yield_now();
        };
        let (_, seen) = series[&me][0];
        assert!(
            seen.rss_bytes > 1 << 20 && seen.files > 2 && seen.threads > 1,
            "{seen:?}"
        );
        check(&series, LIMITS).unwrap();
        assert!(rss_peak(&series) >= seen.rss_bytes && rss_peak(&Series::new()) == 0);
        let tight = Limits { files: 1, ..LIMITS };
        assert!(check(&series, tight).is_err());
    }

    #[test]
    fn memory_growth_is_detected_in_long_runs() {
        let passes = |series| check(&series, LIMITS).is_ok();
        assert!(passes(grown(1, 360, |hour| 0.015 * hour)));
        assert!(!passes(grown(1, 360, |hour| 0.025 * hour)));
        assert!(passes(grown(5, 90, |hour| hour.min(0.3))), "the warm-up");
        assert!(!passes(grown(1, 90, |hour| 0.025 * hour)));
        assert!(!passes(grown(1, 10, |hour| 0.05 * hour)));
        assert!(passes(grown(1, 9, |hour| hour)), "too short to tell");
    }

    #[test]
    fn a_missing_process_has_no_sample() {
        assert_eq!(sample(u32::MAX), None);
    }
}
