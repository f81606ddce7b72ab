//! Timeouts that measure the time without progress, instead of the total time.
//!
//! A read from a busy disk can take a minute and still be healthy, while one from a hung disk is
//! hopeless after seconds. Only the lowest layer can tell them apart. It calls [`report`], which
//! restarts every [`timeout`] that is polling it. The layers in between need not pass anything on,
//! but a report does not cross from a spawned task to the task that awaits it.

use std::{cell::Cell, future::poll_fn, pin::pin, task::Poll, time::Duration};

use tokio::time::{Instant, sleep};

thread_local! {
    /// The number of reports on this thread. A change during a poll comes from the polled future.
    static REPORTS: Cell<u64> = const { Cell::new(0) };
}

/// Reports that the future that is being polled has come closer to its result.
pub fn report() {
    REPORTS.set(REPORTS.get().wrapping_add(1));
}

/// Calls `poll`, and also returns whether it has reported progress.
pub fn observe<T>(poll: impl FnOnce() -> T) -> (T, bool) {
    let before = REPORTS.get();
    let polled = poll();
    (polled, REPORTS.get() != before)
}

/// Awaits `work`, or returns `None` once it has reported no progress for `duration`.
pub async fn timeout<T>(duration: Duration, work: impl Future<Output = T>) -> Option<T> {
    let mut work = pin!(work);
    let mut timer = pin!(sleep(duration));
    poll_fn(|context| {
        match observe(|| work.as_mut().poll(context)) {
            (Poll::Ready(output), _) => return Poll::Ready(Some(output)),
            (Poll::Pending, true) => timer.as_mut().reset(Instant::now() + duration),
            (Poll::Pending, false) => {}
        }
        timer.as_mut().poll(context).map(|()| None)
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    async fn work_for(seconds: u32) {
        for _ in 0..seconds {
            sleep(SECOND).await;
            report();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn nested_timeouts_expire_only_after_the_last_progress() {
        let start = Instant::now();
        let hangs_later = async {
            work_for(60).await;
            pending::<()>().await;
        };
        let outcome = timeout(3 * SECOND, timeout(2 * SECOND, hangs_later)).await;
        assert_eq!((outcome, start.elapsed()), (Some(None), 62 * SECOND));
    }

    #[tokio::test(start_paused = true)]
    async fn progress_of_another_future_in_the_task_does_not_count() {
        let outcomes = tokio::join!(
            timeout(2 * SECOND, work_for(9)),
            timeout(2 * SECOND, sleep(5 * SECOND)),
        );
        assert_eq!(outcomes, (Some(()), None));
    }
}
