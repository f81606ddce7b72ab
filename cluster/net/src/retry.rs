//! The retry policy for calls to servers outside the cluster, and for CLI commands.

use std::time::Duration;

use tokio::time::sleep;

/// Exponential backoff with an upper limit. Each pause is randomly shortened by up to half, so that
/// callers that failed together do not retry together.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    next: Duration,
    max: Duration,
}

impl Backoff {
    pub const FIRST: Duration = Duration::from_millis(200);

    #[must_use]
    pub const fn up_to(max: Duration) -> Self {
        Self {
            next: Self::FIRST,
            max,
        }
    }

    pub fn next_pause(&mut self) -> Duration {
        let pause = self.next.min(self.max);
        self.next = pause * 2;
        pause.mul_f64(0.5 + weir_core::entropy::random::<f64>() / 2.0)
    }
}

/// The retry state of one call: its backoff and remaining attempts.
#[derive(Clone, Debug)]
pub struct Retries {
    backoff: Backoff,
    left: usize,
    /// Total time that the remaining pauses may take.
    budget: Duration,
}

impl Retries {
    /// Standard number of retries. They are few and quick because a build is usually waiting, but
    /// enough to cover a server restart or a failover behind its address.
    pub const COUNT: usize = 3;
    pub const MAX_PAUSE: Duration = Duration::from_millis(800);

    pub const STANDARD: Self = Self {
        backoff: Backoff::up_to(Self::MAX_PAUSE),
        left: Self::COUNT,
        budget: Duration::MAX,
    };

    /// No retries. Used by checks, which must report failures that a retry would hide.
    pub const NONE: Self = Self {
        left: 0,
        ..Self::STANDARD
    };

    /// Limits the total time spent pausing between attempts to `budget`.
    #[must_use]
    pub fn within(self, budget: Duration) -> Self {
        Self { budget, ..self }
    }

    /// Sleeps until the next attempt is due. Returns `false` immediately if no attempts are left.
    pub async fn pause(&mut self) -> bool {
        let pause = self.backoff.next_pause();
        let rest = self.left.checked_sub(1).zip(self.budget.checked_sub(pause));
        (self.left, self.budget) = rest.unwrap_or_default();
        if rest.is_some() {
            sleep(pause).await;
        }
        rest.is_some()
    }

    /// Repeats an attempt while its outcome is a transient failure, and returns the last outcome.
    pub async fn run<F: Future>(
        mut self,
        attempt: impl Fn() -> F,
        is_transient: impl Fn(&F::Output) -> bool,
    ) -> F::Output {
        loop {
            let outcome = attempt().await;
            if !is_transient(&outcome) || !self.pause().await {
                return outcome;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn retries_end_with_success_their_count_or_their_time() {
        let short = Retries::STANDARD.within(Duration::from_millis(250));
        for (retries, failures, attempts, millis) in [
            (Retries::STANDARD, 1, 2, 100..=201),
            (Retries::STANDARD, 9, 4, 700..=1_403),
            (short, 9, 2, 100..=201),
            (Retries::NONE, 9, 1, 0..=0),
        ] {
            let count = Cell::new(0);
            let start = Instant::now();
            let attempt = || async { count.replace(count.get() + 1) + 1 };
            assert_eq!(retries.run(attempt, |n| *n <= failures).await, attempts);
            assert!(millis.contains(&start.elapsed().as_millis()), "{millis:?}");
        }
    }
}
