//! Estimates whether a connection is so slow that compressing its responses would save time.
//!
//! A proxy or the kernel can buffer megabytes, so a slow link does not always block the socket.
//! A distant client therefore counts as slow unless it is seen to download quickly, and a near one
//! counts as fast unless it blocks the socket for long.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

/// Round-trip time from which a client is distant. Zones of one region are closer than this.
const DISTANT: Duration = Duration::from_millis(10);

/// Number of pings that must all be slow, because a busy client may respond late to one.
const DISTANCE_PINGS: u64 = 4;

/// A connection is narrow if it blocks for [`NARROW_BLOCKED`] before it has taken this many bytes,
/// which is below 16 MiB/s.
const NARROW_BYTES: u64 = 8 << 20;
const NARROW_BLOCKED: Duration = Duration::from_millis(500);

/// Download rate above which compression would be the bottleneck. One core compresses about twice
/// as much.
const FAST_BYTES_PER_SECOND: f64 = (48 << 20) as f64;

/// Time over which the download rate is averaged.
const RATE_SECONDS: f64 = 0.25;

/// The measurements of one connection. Only the connection's task records pings and writes.
#[derive(Debug, Default)]
pub struct LinkSpeed {
    is_near: AtomicBool,
    slow_pings: AtomicU64,
    is_narrow: AtomicBool,
    /// The bytes written and the time blocked since `is_narrow` was last decided.
    written_bytes: AtomicU64,
    blocked_micros: AtomicU64,
    /// The moving average of the download rate, and the time of its last update. The blocking mutex
    /// is held only for that update.
    rate: Mutex<Option<(f64, Instant)>>,
}

impl LinkSpeed {
    /// Returns `true` if the client is distant or its connection is narrow.
    pub fn may_be_slow(&self) -> bool {
        let is_distant = !self.is_near.load(Relaxed) && !self.needs_ping();
        is_distant || self.is_narrow.load(Relaxed)
    }

    /// Records a response message by its uncompressed size. Returns `true` if the connection was
    /// downloading so slowly until now that the message should be compressed.
    pub fn record_message(&self, bytes: usize) -> bool {
        let mut last = self.rate.lock();
        let now = Instant::now();
        let rate = last.map_or(0.0, |(rate, at)| {
            rate * (-(now - at).as_secs_f64() / RATE_SECONDS).exp()
        });
        *last = Some((rate + bytes as f64 / RATE_SECONDS, now));
        rate < FAST_BYTES_PER_SECOND
    }

    /// Returns `true` while the distance is not known.
    pub(super) fn needs_ping(&self) -> bool {
        !self.is_near.load(Relaxed) && self.slow_pings.load(Relaxed) < DISTANCE_PINGS
    }

    pub(super) fn record_ping(&self, round_trip: Duration) {
        if round_trip < DISTANT {
            self.is_near.store(true, Relaxed);
        } else {
            self.slow_pings.fetch_add(1, Relaxed);
        }
    }

    /// Records a write that the socket accepted after it had been blocked for `blocked`.
    pub(super) fn record_write(&self, bytes: usize, blocked: Duration) {
        let add = |sum: &AtomicU64, more: u64| sum.fetch_add(more, Relaxed) + more;
        let blocked = add(&self.blocked_micros, blocked.as_micros() as u64);
        let is_narrow = Duration::from_micros(blocked) >= NARROW_BLOCKED;
        if is_narrow || add(&self.written_bytes, bytes as u64) >= NARROW_BYTES {
            self.is_narrow.store(is_narrow, Relaxed);
            self.written_bytes.store(0, Relaxed);
            self.blocked_micros.store(0, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_quick_ping_shows_that_a_client_is_near() {
        for (pings, expected) in [
            (&[50, 50, 50][..], false),
            (&[50, 50, 50, 50], true),
            (&[50, 1, 50, 50, 50], false),
            (&[50, 50, 50, 50, 1], false),
        ] {
            let speed = LinkSpeed::default();
            for millis in pings {
                speed.record_ping(Duration::from_millis(*millis));
            }
            assert_eq!(speed.may_be_slow(), expected, "{pings:?}");
        }
    }

    #[test]
    fn a_near_client_is_slow_while_it_blocks_the_socket() {
        let speed = LinkSpeed::default();
        for (mib_per_second, expected) in [(100, false), (10, true), (20, false)] {
            (0..20)
                .for_each(|_| speed.record_write(1 << 20, Duration::from_secs(1) / mib_per_second));
            assert_eq!(speed.may_be_slow(), expected, "{mib_per_second} MiB/s");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn compression_pauses_while_a_client_downloads_quickly() {
        let speed = LinkSpeed::default();
        for (mib_per_second, expected) in [(40, 100..101), (100, 0..10), (10, 95..101)] {
            let mut compressed = 0;
            for _ in 0..100 {
                compressed += u32::from(speed.record_message(1 << 20));
                tokio::time::advance(Duration::from_secs(1) / mib_per_second).await;
            }
            assert!(
                expected.contains(&compressed),
                "{compressed} at {mib_per_second} MiB/s"
            );
        }
    }
}
