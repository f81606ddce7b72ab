//! The rate of a long operation, and the time that it still needs.

use std::{collections::VecDeque, time::Duration};

use weir_core::types::units::display::duration_text;

/// Window of the average: long enough for a steady figure, short enough to notice a
/// change of the rate.
const WINDOW: Duration = Duration::from_secs(20);

/// Recent samples of the work that is left, in any unit.
#[derive(Default)]
pub(crate) struct Pace {
    seen: VecDeque<(Duration, u64)>,
}

impl Pace {
    /// Adds a sample. `at` is the time since any fixed moment.
    pub(crate) fn record(&mut self, at: Duration, left: u64) {
        // If more work was found, the earlier samples would give a meaningless rate.
        if self.seen.back().is_some_and(|(_, last)| *last < left) {
            self.seen.clear();
        }
        self.seen.push_back((at, left));
        while self
            .seen
            .get(1)
            .is_some_and(|(second, _)| at.saturating_sub(*second) >= WINDOW)
        {
            self.seen.pop_front();
        }
    }

    /// Returns the units per second over the window, and the time left at that rate as text.
    /// Returns `None` while nothing moves, and when nothing is left.
    pub(crate) fn estimate(&self) -> Option<(u64, String)> {
        let (&(since, before), &(now, left)) = (self.seen.front()?, self.seen.back()?);
        let (elapsed, done) = (now.saturating_sub(since).as_secs_f64(), before - left);
        (elapsed > 0.0 && done > 0 && left > 0).then(|| {
            let seconds = (elapsed * left as f64 / done as f64).ceil();
            (
                (done as f64 / elapsed) as u64,
                duration_text(seconds as u64),
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_left_follows_from_the_recent_rate() {
        for (samples, expected) in [
            (&[][..], None),
            (&[(0, 10)], None),
            (&[(0, 10), (5, 10)], None),
            (&[(0, 10), (5, 0)], None),
            (&[(0, 20), (5, 10)], Some((2, "5s"))),
            (&[(0, 4), (10, 3)], Some((0, "30s"))),
            // The work was fast at first, and has been slow recently.
            (&[(0, 1000), (5, 40), (26, 19)], Some((1, "19s"))),
            // More work was found.
            (&[(0, 20), (5, 10), (6, 90)], None),
        ] {
            let mut pace = Pace::default();
            for (second, left) in samples {
                pace.record(Duration::from_secs(*second), *left);
            }
            let expected = expected.map(|(rate, time)| (rate, time.to_owned()));
            assert_eq!(pace.estimate(), expected, "{samples:?}");
        }
    }
}
