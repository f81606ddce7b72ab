//! CPU contention from other programs, by which a run widens its time limits.
//!
//! The load average is unsuitable for this. It counts the nodes under test, so a regression that
//! burns CPU would widen its own limits. It also counts programs at the lowest priority in full,
//! although they take almost no time from the nodes. Instead, a thread samples the runnable threads
//! of all processes that this one has not started, weighted as the scheduler weighs them. Processes
//! outside this PID namespace are invisible, and do not widen the limits.

use std::{collections::HashMap, fs, path::Path, process, sync::Once, thread, time::Duration};

use parking_lot::Mutex;

/// Maximum factor by which time limits are widened. Wider limits would let any outage pass, so a
/// run under more contention is inconclusive.
pub(crate) const MAX_SLOWDOWN: f64 = 4.0;

/// Maximum number of times that an inconclusive run is repeated.
pub(crate) const MAX_REPEATS: usize = 2;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// Number of samples that are averaged: those of 20 s, about the length of a fault and its repair.
const WINDOW: usize = 40;

/// Fewer samples than this are padded with zeros, so that no single sample decides a run.
const MIN_WINDOW: usize = 10;

/// `PF_KTHREAD` in the flags of a process. Kernel threads mostly work for the nodes' disks.
const KERNEL_THREAD: u64 = 0x0020_0000;

/// All samples so far, each in competing threads per processor.
static SAMPLES: Mutex<Vec<f64>> = Mutex::new(Vec::new());

/// Returns the factor by which to widen a time limit now: from 1 to `MAX_SLOWDOWN`.
pub fn busy() -> f64 {
    Contention::watch().limit_factor()
}

/// The contention during a period that begins when this is created.
pub(crate) struct Contention {
    /// Number of samples that were taken before the period.
    start: usize,
}

impl Contention {
    /// Begins a period. The first call starts the sampling thread, which would keep the network
    /// namespace of its caller alive.
    pub(crate) fn watch() -> Self {
        static SAMPLER: Once = Once::new();
        SAMPLER.call_once(|| {
            let processors = thread::available_parallelism().map_or(1, usize::from);
            let sample = move || loop {
                let threads = competing_threads(Path::new("/proc"), process::id());
                SAMPLES.lock().push(threads / processors as f64);
                thread::sleep(SAMPLE_INTERVAL);
            };
            let sampler = thread::Builder::new().name("contention".into());
            sampler.spawn(sample).expect("a thread can be started");
        });
        let start = SAMPLES.lock().len();
        Self { start }
    }

    /// Returns the factor by which to widen the time limits of the period so far.
    pub(crate) fn limit_factor(&self) -> f64 {
        peak_slowdown(&SAMPLES.lock(), self.start).min(MAX_SLOWDOWN)
    }

    /// Returns the peak slowdown of the period so far, if it exceeds `MAX_SLOWDOWN`.
    pub(crate) fn overload(&self) -> Option<f64> {
        Some(peak_slowdown(&SAMPLES.lock(), self.start)).filter(|peak| *peak > MAX_SLOWDOWN)
    }
}

/// Describes the slowdown that has made a run inconclusive.
pub(crate) fn describe_overload(slowdown: f64) -> String {
    format!(
        "other programs slowed this machine down {slowdown:.1} times, and time limits allow for \
         {MAX_SLOWDOWN}"
    )
}

/// Returns the highest factor by which competing threads slowed a busy thread down, over the
/// windows that end after the first `start` samples or later.
fn peak_slowdown(samples: &[f64], start: usize) -> f64 {
    let means = (start..=samples.len()).map(|end| {
        let window = &samples[end.saturating_sub(WINDOW)..end];
        window.iter().sum::<f64>() / window.len().max(MIN_WINDOW) as f64
    });
    1.0 + means.fold(0.0, f64::max)
}

/// Returns the total weight of the runnable threads, except those of the process `own` and its
/// descendants. A thread of normal or higher priority weighs 1.
fn competing_threads(proc: &Path, own: u32) -> f64 {
    let processes: HashMap<u32, Stat> = Stat::of_all_in(proc).collect();
    let is_own = |pid: u32| {
        let parent = |pid: &u32| processes.get(pid).map(|stat| stat.parent);
        let ancestors = std::iter::successors(Some(pid), parent);
        // A process ID that is reused during the scan could close a cycle.
        ancestors.take(processes.len()).any(|pid| pid == own)
    };
    processes
        .iter()
        .filter(|(pid, stat)| stat.flags & KERNEL_THREAD == 0 && !is_own(**pid))
        .flat_map(|(pid, _)| Stat::of_all_in(&proc.join(format!("{pid}/task"))))
        .filter(|(_, thread)| thread.is_runnable)
        // Each step of niceness divides the weight by 1.25; see sched(7).
        .map(|(_, thread)| 1.25_f64.powi(-thread.nice.max(0)))
        .sum()
}

/// Fields of the `stat` file of a process or thread; see proc_pid_stat(5).
struct Stat {
    is_runnable: bool,
    parent: u32,
    flags: u64,
    nice: i32,
}

impl Stat {
    /// Reads the numbered subdirectories of `dir`, except those that disappear meanwhile.
    fn of_all_in(dir: &Path) -> impl Iterator<Item = (u32, Stat)> + use<> {
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        entries.filter_map(|entry| {
            let id = entry.file_name().to_str()?.parse().ok()?;
            let text = fs::read_to_string(entry.path().join("stat")).ok()?;
            Some((id, Stat::parse(&text)?))
        })
    }

    fn parse(text: &str) -> Option<Stat> {
        // The name of the program may contain spaces and parentheses.
        let fields: Vec<_> = text.rsplit_once(") ")?.1.splitn(18, ' ').collect();
        Some(Stat {
            is_runnable: *fields.first()? == "R",
            parent: fields.get(1)?.parse().ok()?,
            flags: fields.get(6)?.parse().ok()?,
            nice: fields.get(16)?.parse().ok()?,
        })
    }
}
