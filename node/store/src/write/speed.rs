//! Measures whether the volume writes more slowly than one core compresses.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use parking_lot::Mutex;

/// Write rate below which compressing an upload takes less time than it saves.
const SLOW_BYTES_PER_SECOND: f64 = (160 << 20) as f64;

/// Minimum size of a sync that is measured. The time of a smaller one is mostly latency.
const MIN_SYNC_BYTES: u64 = 1 << 20;

/// Number of measured bytes on which each verdict is based.
const WINDOW_BYTES: u64 = 32 << 20;

/// The speed of recent syncs. A volume counts as fast until it has been measured.
#[derive(Default)]
pub(crate) struct WriteSpeed {
    // A blocking mutex, held only to add a sync.
    window: Mutex<Window>,
    is_slow: AtomicBool,
}

#[derive(Default)]
struct Window {
    bytes: u64,
    slow_bytes: u64,
}

impl WriteSpeed {
    pub(crate) fn is_slow(&self) -> bool {
        self.is_slow.load(Relaxed)
    }

    /// Records a sync. The verdict goes by majority, since one long stall would dominate a mean.
    pub(super) fn record(&self, bytes: u64, took: Duration) {
        if bytes < MIN_SYNC_BYTES {
            return;
        }
        let mut window = self.window.lock();
        window.bytes += bytes;
        if (bytes as f64) < SLOW_BYTES_PER_SECOND * took.as_secs_f64() {
            window.slow_bytes += bytes;
        }
        if window.bytes >= WINDOW_BYTES {
            let Window { bytes, slow_bytes } = std::mem::take(&mut *window);
            self.is_slow.store(slow_bytes > bytes / 4 * 3, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_many_large_and_slow_syncs_make_a_volume_slow() {
        let speed = WriteSpeed::default();
        let after = |syncs, kib: u64, millis| {
            (0..syncs).for_each(|_| speed.record(kib << 10, Duration::from_millis(millis)));
            speed.is_slow()
        };
        assert!(!after(10_000, 4, 2), "small syncs");
        assert!(!after(1, 4_096, 5_000) && !after(7, 4_096, 8), "one stall");
        assert!(after(8, 4_096, 35));
        assert!(!after(8, 4_096, 8));
    }
}
