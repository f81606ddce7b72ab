//! Transfer rate and remaining time of a drain.

use std::{collections::VecDeque, time::Duration};

use weir_core::types::units::display::{bytes_text, duration_text};

/// Window of the average: long enough for a steady figure, short enough to notice a
/// change of the rate.
const WINDOW: Duration = Duration::from_secs(20);

/// Recent samples of the number of bytes left to move.
#[derive(Default)]
pub(super) struct Progress {
    seen: VecDeque<(Duration, u64)>,
}

impl Progress {
    /// Adds a sample. `at` is the time since any fixed moment.
    pub(super) fn record(&mut self, at: Duration, bytes_left: u64) {
        // If more blobs were found to move, the earlier samples would give a meaningless rate.
        if self.seen.back().is_some_and(|(_, last)| *last < bytes_left) {
            self.seen.clear();
        }
        self.seen.push_back((at, bytes_left));
        while self
            .seen
            .get(1)
            .is_some_and(|(second, _)| at.saturating_sub(*second) >= WINDOW)
        {
            self.seen.pop_front();
        }
    }

    /// Returns the rate over the window in bytes per second, or `None` while nothing moves.
    pub(super) fn bytes_per_second(&self) -> Option<u64> {
        let (first, last) = (self.seen.front()?, self.seen.back()?);
        let elapsed = last.0.saturating_sub(first.0).as_secs_f64();
        let moved = first.1.saturating_sub(last.1);
        (elapsed > 0.0 && moved > 0).then(|| (moved as f64 / elapsed) as u64)
    }

    /// Formats the progress, as in `1.2 GiB left, 80.0 MiB/s, about 15s`.
    pub(super) fn text(&self) -> String {
        let left = self.seen.back().map_or(0, |(_, left)| *left);
        let text = format!("{} left", bytes_text(left));
        match self.bytes_per_second() {
            Some(rate @ 1..) if left > 0 => format!(
                "{text}, {}/s, about {}",
                bytes_text(rate),
                duration_text(left.div_ceil(rate))
            ),
            _ => text,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(looks: &[(u64, u64)]) -> Progress {
        let mut progress = Progress::default();
        for (second, left) in looks {
            progress.record(Duration::from_secs(*second), *left);
        }
        progress
    }

    #[test]
    fn the_pace_is_that_of_the_last_while() {
        const MIB: u64 = 1 << 20;
        for (looks, text) in [
            (vec![], "0 B left"),
            (vec![(0, 10 * MIB)], "10.0 MiB left"),
            (vec![(0, 10 * MIB), (5, 10 * MIB)], "10.0 MiB left"),
            (
                vec![(0, 20 * MIB), (5, 10 * MIB)],
                "10.0 MiB left, 2.0 MiB/s, about 5s",
            ),
            // The transfer was fast at first, and has been slow recently.
            (
                vec![(0, 1000 * MIB), (5, 40 * MIB), (26, 19 * MIB)],
                "19.0 MiB left, 1.0 MiB/s, about 19s",
            ),
            // More blobs were found to move.
            (
                vec![(0, 20 * MIB), (5, 10 * MIB), (6, 90 * MIB)],
                "90.0 MiB left",
            ),
        ] {
            assert_eq!(seen(&looks).text(), text, "{looks:?}");
        }
    }
}
