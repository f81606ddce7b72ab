//! Throttles the compressor: it works in short slices, and pauses longer between them when the
//! store is busy.

use std::time::{Duration, Instant};

use weir_core::throttle::DutyCycle;

use super::{Abort, Compressor};

/// How long the compressor works between two pauses.
const SLICE: Duration = Duration::from_millis(10);

/// Maximum length of a pause, so that one slow sync does not stop compression for long.
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// Minimum time over which the load is measured.
const SAMPLE: Duration = Duration::from_millis(100);

/// The upload rate and the read rate, in bytes per second, above which the store counts as busy.
const BUSY_LOADS: [u64; 2] = [4 << 20, 64 << 20];

/// How long the store still counts as busy after the load has dropped, since requests come in
/// bursts.
const BUSY_FOR: Duration = Duration::from_secs(1);

/// Paces the compressor according to the store's load. See the [module](self).
pub(super) struct Throttle<'a> {
    compressor: &'a Compressor,
    is_background: bool,
    slice_began: Instant,
    /// The time of the last load sample, and the load counters at that time.
    sampled: (Instant, [u64; 2]),
    busy_until: [Instant; 2],
}

impl<'a> Throttle<'a> {
    pub(super) fn background(compressor: &'a Compressor) -> Self {
        let now = Instant::now();
        Self {
            compressor,
            is_background: true,
            slice_began: now,
            sampled: (now, compressor.control.loads()),
            busy_until: [now; 2],
        }
    }

    /// Creates a throttle that never pauses.
    pub(super) fn none(compressor: &'a Compressor) -> Self {
        Self {
            is_background: false,
            ..Self::background(compressor)
        }
    }

    /// Starts a new slice of work.
    pub(super) fn start(&mut self) {
        self.slice_began = Instant::now();
    }

    /// Pauses if the current slice has ended. Call this after each small piece of work, without
    /// holding a lock.
    pub(super) fn pace(&mut self) -> Result<(), Abort> {
        let compressor = self.compressor;
        let worked = self.slice_began.elapsed();
        if worked < SLICE {
            return Ok(());
        }
        compressor.volume.check_writable()?;
        if self.is_background {
            compressor.control.release_writes(compressor.free_bytes());
            let pause = pause(worked, self.load(), compressor.is_nearly_full());
            if !compressor.control.sleep(pause) {
                return Err(Abort::Interrupted);
            }
        }
        self.start();
        Ok(())
    }

    /// Returns the kind of load that the store has had recently.
    pub(super) fn load(&mut self) -> Load {
        let now = Instant::now();
        let (since, before) = self.sampled;
        if now - since >= SAMPLE {
            let loads = self.compressor.control.loads();
            for (kind, until) in self.busy_until.iter_mut().enumerate() {
                let load = loads[kind].wrapping_sub(before[kind]) as f64;
                if load > BUSY_LOADS[kind] as f64 * (now - since).as_secs_f64() {
                    *until = now + BUSY_FOR;
                }
            }
            self.sampled = (now, loads);
        }
        match self.busy_until.map(|until| now < until) {
            [true, _] => Load::Uploads,
            [false, true] => Load::Reads,
            [false, false] => Load::Light,
        }
    }
}

/// The kind of client load on the store, which determines how long the compressor pauses.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Load {
    Light,
    Reads,
    Uploads,
}

/// Returns how long to pause after working for `worked`.
fn pause(worked: Duration, load: Load, is_nearly_full: bool) -> Duration {
    let factor = match (load, is_nearly_full) {
        (Load::Uploads, false) => 31.0,
        (Load::Uploads, true) => 4.0,
        (Load::Reads, false) => 19.0,
        (Load::Light, false) => 0.5,
        (Load::Reads | Load::Light, true) => 0.0,
    };
    DutyCycle::new(factor, MAX_PAUSE).pause(worked)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_compressor_yields_to_requests_but_never_stops() {
        let percent_of_a_core = |load, is_nearly_full| {
            100 * SLICE.as_micros() / (SLICE + pause(SLICE, load, is_nearly_full)).as_micros()
        };
        assert_eq!(percent_of_a_core(Load::Uploads, false), 3);
        assert_eq!(percent_of_a_core(Load::Uploads, true), 20);
        assert_eq!(percent_of_a_core(Load::Reads, false), 5);
        assert_eq!(percent_of_a_core(Load::Light, false), 66);
        assert_eq!(percent_of_a_core(Load::Light, true), 100);
        assert_eq!(
            pause(Duration::from_secs(9), Load::Uploads, false),
            MAX_PAUSE
        );
    }
}
