//! Scrub throttle: the pause after each step.

use std::time::Duration;

use weir_core::throttle::DutyCycle;

/// Limits the scrub to a fifth of one core and of the disk's time while the store serves requests.
const CYCLE: DutyCycle = DutyCycle::new(4.0, Duration::from_secs(10));

/// Minimum scrub rate, even if the interval would allow a lower one. Otherwise a restart could lose
/// half of a slow pass over a small store.
const MIN_BYTES_PER_SECOND: u64 = 1 << 20;

/// The fraction of the interval over which a pass is spread. The rest makes up for downtime and for
/// blobs that arrive in the meantime.
const PLANNED: f64 = 0.8;

/// The duration and size of one scrub step.
#[derive(Debug, Clone, Copy)]
pub(super) struct Step {
    pub(super) took: Duration,
    pub(super) bytes: u64,
    /// The total number of bytes in the whole pass.
    pub(super) total_bytes: u64,
    /// `true` if the store has had no request since the previous step.
    pub(super) is_alone: bool,
}

/// Returns how long to pause after a step. `interval` is the time that the pass is spread over, or
/// `None` for a pass on demand.
pub(super) fn pause(step: Step, interval: Option<Duration>) -> Duration {
    let min_pause = if step.is_alone {
        Duration::ZERO
    } else {
        CYCLE.pause(step.took)
    };
    let Some(interval) = interval else {
        return min_pause;
    };
    let share = step.bytes as f64 / step.total_bytes.max(step.bytes).max(1) as f64;
    let spread = interval.mul_f64(PLANNED * share);
    let max_pause = Duration::from_secs_f64(step.bytes as f64 / MIN_BYTES_PER_SECOND as f64);
    min_pause.max(spread.min(max_pause).saturating_sub(step.took))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);
    const MIB: u64 = 1 << 20;

    fn step(took_ms: u64, bytes: u64, total_bytes: u64) -> Step {
        Step {
            took: Duration::from_millis(took_ms),
            bytes,
            total_bytes,
            is_alone: false,
        }
    }

    #[test]
    fn a_pass_that_is_in_a_hurry_takes_all_of_an_idle_disk() {
        let alone = Step {
            is_alone: true,
            ..step(10, MIB, 16 << 40)
        };
        assert_eq!(pause(alone, None), Duration::ZERO);
        assert_eq!(pause(alone, Some(DAY)), Duration::ZERO);
        assert!(pause(alone, Some(14 * DAY)) > alone.took);
    }

    #[test]
    fn a_pass_is_spread_and_never_takes_all_of_a_busy_disk() {
        let tib = 1 << 40;
        for (step, interval, expected_ms) in [
            // A pass on demand still obeys the duty cycle.
            (step(2, MIB, tib), None, 8),
            // 1 TiB in 14 days is 1.1 s per MiB, but the minimum rate is faster.
            (step(2, MIB, tib), Some(14 * DAY), 921),
            // 16 TiB: 14 d * 0.8 / 16 Mi steps.
            (step(2, MIB, 16 * tib), Some(14 * DAY), 55),
            // The store is too large for the interval, so the pass takes longer.
            (step(2, MIB, 10_000 * tib), Some(DAY), 8),
            // The pause is capped, so a disk stall is not followed by a pause four times as long.
            (step(60_000, MIB, tib), None, 10_000),
            (step(0, 0, 0), Some(DAY), 0),
        ] {
            let pause = pause(step, interval);
            let off = pause.as_millis().abs_diff(expected_ms);
            assert!(off <= 1, "{step:?} {interval:?}: {pause:?}");
        }
    }
}
