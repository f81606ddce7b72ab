//! Scrubbing: a background thread verifies all replicas at rest.
//!
//! A pass reads every indexed record and every file from the disk, bypassing the page cache, and
//! hashes it. A mismatch is quarantined as on any other read, which wakes repair to fetch the blob
//! again.
//!
//! Guarantees:
//!
//! - a pass starts once per interval and is spread over it, unless the store is too large to verify
//!   in that time with the minimum pauses (see [`throttle`]);
//! - after a restart, a pass resumes at the segment or file that it had reached, repeating only the
//!   work done since its progress was last saved;
//! - blobs that arrive during a pass are left to the next one, since they were verified when they
//!   were written.
//!
//! If no interval is set, a pass runs only on request.

use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use tokio::sync::watch;
use weir_core::{background::Task, report::ScrubReport};

use self::pass::Pass;
pub(crate) use self::pass::Replicas;

mod pass;
mod records;
mod state;
mod throttle;

pub(crate) use self::state::PATH as STATE_PATH;

/// The interval between checks for whether a pass is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The handle of the scrub thread, which carries requests to it and reports its progress.
pub(crate) struct Scrub {
    replicas: Replicas,
    // A blocking mutex, held only to add or take requests and never across an await.
    requests: Mutex<Requests>,
    changed: Condvar,
    progress: watch::Sender<ScrubReport>,
}

#[derive(Default)]
struct Requests {
    interval: Option<Duration>,
    /// `true` if a pass should start immediately.
    begin: bool,
    /// `true` if the requests have changed since the scrub thread last read them.
    changed: bool,
    /// Set when the thread should stop. The value is `true` if it should save its progress first.
    stopped: Option<bool>,
}

/// The reason why the scrub thread woke up.
enum Wake {
    Work {
        interval: Option<Duration>,
        begin: bool,
    },
    Stop {
        save: bool,
    },
}

impl Scrub {
    pub(crate) fn new(replicas: Replicas) -> Self {
        Self {
            replicas,
            requests: Mutex::default(),
            changed: Condvar::new(),
            progress: watch::Sender::new(ScrubReport::default()),
        }
    }

    /// Sets the interval within which every replica is verified once. `None` disables periodic
    /// scrubbing.
    pub(crate) fn set_interval(&self, interval: Option<Duration>) {
        let mut requests = self.requests.lock();
        requests.changed |= requests.interval != interval;
        requests.interval = interval;
        self.changed.notify_one();
    }

    /// Starts a pass now.
    pub(crate) fn begin(&self) {
        let mut requests = self.requests.lock();
        requests.begin = true;
        requests.changed = true;
        self.changed.notify_one();
    }

    pub(crate) fn report(&self) -> ScrubReport {
        let damaged = self.replicas.quarantine.total();
        let report = self.progress.borrow().clone();
        ScrubReport { damaged, ..report }
    }

    /// Returns a watch channel of the scrub's progress.
    #[cfg(test)]
    pub(crate) fn progress(&self) -> watch::Receiver<ScrubReport> {
        self.progress.subscribe()
    }

    /// Stops the scrub thread. If `save` is set, the thread saves its progress first.
    pub(crate) fn stop(&self, save: bool) {
        self.requests.lock().stopped = Some(save);
        self.changed.notify_one();
    }

    /// Waits until the given pause has passed or a request arrives.
    fn take(&self, pause: Duration) -> Wake {
        let until = Instant::now() + pause;
        let mut requests = self.requests.lock();
        loop {
            if let Some(save) = requests.stopped {
                return Wake::Stop { save };
            }
            let left = until.saturating_duration_since(Instant::now());
            if requests.changed || left.is_zero() {
                requests.changed = false;
                return Wake::Work {
                    interval: requests.interval,
                    begin: std::mem::take(&mut requests.begin),
                };
            }
            self.changed.wait_for(&mut requests, left);
        }
    }

    /// Runs the scrub loop until it is stopped.
    pub(crate) fn run(&self) {
        let mut pass = Pass::resume(&self.replicas);
        let task = Task::new("scrub");
        let mut pause = Duration::ZERO;
        loop {
            self.progress.send_if_modified(|report| {
                let now = pass.report();
                let modified = *report != now;
                *report = now;
                modified
            });
            match self.take(pause) {
                Wake::Stop { save } => {
                    if save {
                        pass.save();
                    }
                    return;
                }
                Wake::Work { interval, begin } => {
                    let _run = task.begin();
                    pause = self.work(&mut pass, interval, begin);
                }
            }
        }
    }

    /// Runs one scrub step if there is work to do. Returns the time to pause afterwards.
    fn work(&self, pass: &mut Pass<'_>, interval: Option<Duration>, begin: bool) -> Duration {
        // A fenced volume cannot quarantine anything, and repair recreates all its blobs on other
        // nodes.
        if self.replicas.volume.fenced().is_some() {
            return CHECK_INTERVAL;
        }
        let now = self.replicas.clock.now();
        if begin {
            pass.begin(now, true);
        } else if !pass.is_running() {
            let Some(interval) = interval else {
                return CHECK_INTERVAL;
            };
            let due = pass.due(interval);
            if now < due {
                return CHECK_INTERVAL.min(Duration::from_secs(u64::from(due - now)));
            }
            pass.begin(now, false);
        } else if interval.is_none() && !pass.is_on_demand() {
            return CHECK_INTERVAL;
        }
        let began = Instant::now();
        let bytes = pass.step();
        let step = throttle::Step {
            took: began.elapsed(),
            bytes,
            total_bytes: self.replicas.volume.used(),
            is_alone: pass.was_alone(),
        };
        throttle::pause(step, interval.filter(|_| !pass.is_on_demand()))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use weir_core::{blob::put_bytes, disk::RealDisk, testing::sample};

    use super::*;
    use crate::{LocalStore, StoreConfig};

    /// Returns the CPU time of this thread in seconds, which other load on the machine does not
    /// affect.
    fn cpu_seconds() -> f64 {
        let times = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
        let nanoseconds: f64 = times.split(' ').next().unwrap().parse().unwrap();
        nanoseconds / 1e9
    }

    mod slow {
        use super::*;

        /// Also prints the scrub speed of one core when run with `--nocapture`.
        #[tokio::test]
        #[ignore = "slow"]
        #[expect(clippy::print_stdout, reason = "a figure for whoever asks for it")]
        async fn a_pass_reads_every_copy_once() {
            let dir = tempfile::tempdir().unwrap();
            let disk = Arc::new(RealDisk::new(dir.path()));
            let config = StoreConfig {
                segment_bytes: 4 << 20,
                ..StoreConfig::default()
            };
            let store = LocalStore::open(config, disk).unwrap();
            for seed in 0..800 {
                put_bytes(&*store, sample(seed, 40_000)).await.unwrap();
            }
            for seed in 800..804 {
                put_bytes(&*store, sample(seed, 8 << 20)).await.unwrap();
            }
            let mut pass = Pass::resume(&store.scrub.replicas);
            pass.begin(store.clock.now(), true);
            let began = cpu_seconds();
            let mut read = 0;
            while pass.is_running() {
                read += pass.step();
            }
            let report = pass.report();
            assert_eq!((report.verified_blobs, report.passes), (804, 1));
            assert_eq!(report.verified_bytes, store.report().bytes);
            let mib = read as f64 / f64::from(1 << 20);
            let per_second = mib / (cpu_seconds() - began);
            println!("verified {mib:.0} MiB at {per_second:.0} MiB/s of one core");
        }
    }
}
