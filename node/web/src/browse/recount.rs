//! Statistics that require a scan of all refs. A request starts the scan in the background,
//! throttled so that it does not slow down builds. The previous result is shown in the meantime.

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::watch,
    time::{Instant, timeout},
};
use weir_core::{
    Error,
    task::spawn,
    throttle::{DutyCycle, Pacer},
};

use super::Browser;

/// Time that a request waits for a scan to finish. The scan runs without pauses for the same time.
const WAIT_TIMEOUT: Duration = Duration::from_millis(80);

/// Duty cycle applied after each step of a scan. After a complete scan, the pause is as long as the
/// scan took.
const STEP_DUTY_CYCLE: DutyCycle = DutyCycle::new(9.0, Duration::from_secs(10));

/// Maximum age of a result. Even if no ref changes, pins expire and the period of the growth
/// statistics moves on.
const MAX_AGE_SECONDS: u64 = 600;

/// The result of the last scan, and the progress of the current one.
pub(crate) struct Latest<T> {
    /// The last result, and the Unix time in seconds at which its scan began.
    pub(crate) result: Option<(Arc<T>, u64)>,
    /// Number of refs scanned so far, or `None` if no scan is running.
    pub(crate) progress: Option<u64>,
    /// Error message of the last scan, if it failed.
    pub(crate) error: Option<String>,
}

pub(super) struct Recount<T>(watch::Sender<State<T>>);

struct State<T> {
    latest: Latest<T>,
    /// Raft log index that had been applied when the scan for the result began.
    applied: u64,
    not_before: Instant,
}

/// Throttles a scan and reports its progress.
pub(super) struct Pace {
    pacer: Pacer,
    report: Box<dyn Fn(u64) + Send + Sync>,
}

impl<T> Clone for Latest<T> {
    fn clone(&self) -> Self {
        Self {
            result: self.result.clone(),
            progress: self.progress,
            error: self.error.clone(),
        }
    }
}

impl<T> Default for Recount<T> {
    fn default() -> Self {
        let latest = Latest {
            result: None,
            progress: None,
            error: None,
        };
        Self(watch::Sender::new(State {
            latest,
            applied: 0,
            not_before: Instant::now(),
        }))
    }
}

impl<T: Send + Sync + 'static> Recount<T> {
    /// Starts a scan if the result is outdated, waits briefly for it, and returns the latest
    /// result.
    pub(super) async fn get<F>(&self, browser: &Browser, count: impl FnOnce(Pace) -> F) -> Latest<T>
    where
        F: Future<Output = Result<T, Error>> + Send + 'static,
    {
        let applied = browser.parts.consensus.roles().last_applied;
        let now = browser.now();
        if self.0.send_if_modified(|state| state.begin(applied, now)) {
            let state = self.0.clone();
            let reported = self.0.clone();
            let begun = Instant::now();
            let counting = count(Pace {
                pacer: Pacer::new(STEP_DUTY_CYCLE, begun + WAIT_TIMEOUT),
                report: Box::new(move |refs| {
                    reported.send_modify(|state| state.latest.progress = Some(refs))
                }),
            });
            spawn(async move {
                let counted = counting.await;
                state.send_modify(|state| {
                    state.not_before = Instant::now() + begun.elapsed();
                    state.latest.progress = None;
                    state.latest.error = counted.as_ref().err().map(Error::to_string);
                    if let Ok(result) = counted {
                        (state.latest.result, state.applied) =
                            (Some((Arc::new(result), now)), applied);
                    }
                });
            });
            let mut changes = self.0.subscribe();
            let has_ended = async {
                drop(
                    changes
                        .wait_for(|state| state.latest.progress.is_none())
                        .await,
                )
            };
            let _ = timeout(WAIT_TIMEOUT, has_ended).await;
        }
        self.0.borrow().latest.clone()
    }
}

impl<T> State<T> {
    /// Returns `true` if a new scan is due, and then marks it as running.
    fn begin(&mut self, applied: u64, now: u64) -> bool {
        let is_current = |(_, at): &(_, u64)| self.applied == applied && now < at + MAX_AGE_SECONDS;
        let is_due = self.latest.progress.is_none()
            && Instant::now() >= self.not_before
            && !self.latest.result.as_ref().is_some_and(is_current);
        if is_due {
            self.latest.progress = Some(0);
        }
        is_due
    }
}

impl Pace {
    /// Reports that `refs` refs have been scanned so far, and pauses as the duty cycle requires.
    pub(super) async fn pause(&mut self, refs: u64) {
        (self.report)(refs);
        self.pacer.pause().await;
    }
}
