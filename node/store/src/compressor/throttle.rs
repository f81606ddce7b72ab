//! Throttle of the compressor: it works in slices, and rests longer the more uploads there are.

use std::time::{Duration, Instant};

use super::{Abort, Compressor};

/// Work between two rests.
const SLICE: Duration = Duration::from_millis(10);

/// Longest rest, so that one slow sync does not stop compression for long.
const LONGEST_REST: Duration = Duration::from_secs(2);

/// Shortest time over which the load of uploads is measured.
const SAMPLE: Duration = Duration::from_millis(100);

/// Load of uploads, in bytes a second, from which the store counts as busy.
const BUSY_LOAD: f64 = (4 << 20) as f64;

/// Time for which it then stays busy, since uploads come in bursts.
const BUSY_FOR: Duration = Duration::from_secs(1);

/// See the [module](self).
pub(super) struct Throttle<'a> {
    compressor: &'a Compressor,
    is_background: bool,
    slice_began: Instant,
    /// Time and total load of the last sample.
    sampled: (Instant, u64),
    busy_until: Instant,
}

impl<'a> Throttle<'a> {
    pub(super) fn background(compressor: &'a Compressor) -> Self {
        let now = Instant::now();
        Self {
            compressor,
            is_background: true,
            slice_began: now,
            sampled: (now, compressor.control.upload_load()),
            busy_until: now,
        }
    }

    /// A throttle that never rests.
    pub(super) fn none(compressor: &'a Compressor) -> Self {
        Self {
            is_background: false,
            ..Self::background(compressor)
        }
    }

    /// Begins the first slice.
    pub(super) fn start(&mut self) {
        self.slice_began = Instant::now();
    }

    /// Rests if a slice is over. Call it after each small piece of work, without holding a lock.
    pub(super) fn pace(&mut self) -> Result<(), Abort> {
        let (compressor, worked) = (self.compressor, self.slice_began.elapsed());
        if worked < SLICE {
            return Ok(());
        }
        compressor.volume.check_writable()?;
        if self.is_background {
            compressor.control.release_writes(compressor.free_bytes());
            let rest = rest(worked, self.is_busy(), compressor.is_nearly_full());
            if !compressor.control.rest(rest) {
                return Err(Abort::Interrupted);
            }
        }
        self.start();
        Ok(())
    }

    /// `true` if many uploads have come lately.
    pub(super) fn is_busy(&mut self) -> bool {
        let (now, (since, before)) = (Instant::now(), self.sampled);
        if now - since >= SAMPLE {
            let load = self.compressor.control.upload_load();
            if load.wrapping_sub(before) as f64 > BUSY_LOAD * (now - since).as_secs_f64() {
                self.busy_until = now + BUSY_FOR;
            }
            self.sampled = (now, load);
        }
        now < self.busy_until
    }
}

/// Rest after so much work.
fn rest(worked: Duration, is_busy: bool, is_nearly_full: bool) -> Duration {
    let rest = match (is_busy, is_nearly_full) {
        (true, false) => worked * 31,
        (true, true) => worked * 4,
        (false, false) => worked / 2,
        (false, true) => Duration::ZERO,
    };
    rest.min(LONGEST_REST)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_compressor_yields_to_uploads_but_never_stops() {
        let percent_of_a_core = |is_busy, is_nearly_full| {
            100 * SLICE.as_micros() / (SLICE + rest(SLICE, is_busy, is_nearly_full)).as_micros()
        };
        assert_eq!(percent_of_a_core(true, false), 3);
        assert_eq!(percent_of_a_core(true, true), 20);
        assert_eq!(percent_of_a_core(false, false), 66);
        assert_eq!(percent_of_a_core(false, true), 100);
        assert_eq!(rest(Duration::from_secs(9), true, false), LONGEST_REST);
    }
}
