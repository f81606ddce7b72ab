//! The rate of a long operation, and the time that it still needs.

use std::{collections::VecDeque, time::Duration};

use weir_core::types::units::display::{bytes_text, duration_text};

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

    /// Appends the time left to the description of the work, if there is an estimate.
    pub(crate) fn with_time_left(&self, text: &str) -> String {
        match self.estimate() {
            Some((_, time)) => format!("{text}, about {time} left"),
            None => text.into(),
        }
    }

    /// Describes the last sample as a number of bytes, with the rate and the time left.
    pub(crate) fn bytes_left_text(&self) -> String {
        let left = bytes_text(self.seen.back().map_or(0, |(_, left)| *left));
        match self.estimate() {
            Some((rate, time)) => format!("{left} left, {}/s, about {time}", bytes_text(rate)),
            None => format!("{left} left"),
        }
    }

    /// Returns the units per second over the window, and the time left at that rate as text.
    /// Returns `None` while nothing moves, and when nothing is left.
    fn estimate(&self) -> Option<(u64, String)> {
        let &(since, before) = self.seen.front()?;
        let &(now, left) = self.seen.back()?;
        let elapsed = now.saturating_sub(since).as_secs_f64();
        let done = before - left;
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

    #[test]
    fn the_texts_name_a_time_only_if_there_is_an_estimate() {
        let mut pace = Pace::default();
        pace.record(Duration::ZERO, 20 << 20);
        assert_eq!(pace.bytes_left_text(), "20.0 MiB left");
        assert_eq!(pace.with_time_left("working"), "working");
        pace.record(Duration::from_secs(5), 10 << 20);
        assert_eq!(pace.bytes_left_text(), "10.0 MiB left, 2.0 MiB/s, about 5s");
        assert_eq!(pace.with_time_left("working"), "working, about 5s left");
    }
}
