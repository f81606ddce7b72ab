//! A timing model of a storage device. It computes when requests complete, and never waits itself.
//!
//! The device serves requests in order of arrival, and their latencies overlap. A completed write
//! counts as durable, so a sync takes no time.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// Maximum size of one request. A larger access counts as several.
const REQUEST_BYTES: u64 = 256 << 10;

/// Distance that a spinning disk skips forward without a seek.
const SKIP_BYTES: u64 = 64 << 10;

/// The speed of a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    latency: Duration,
    /// Minimum time between two requests, which is the inverse of the IOPS limit.
    interval: Duration,
    seek: Duration,
    bytes_per_second: u64,
}

impl Device {
    /// A detachable cloud volume: 2 ms, 3,000 IOPS and 125 MB/s.
    pub const CLOUD: Self = Self {
        latency: Duration::from_millis(2),
        interval: Duration::from_micros(333),
        seek: Duration::ZERO,
        bytes_per_second: 125_000_000,
    };

    /// A spinning disk: 150 seeks per second and 150 MB/s.
    pub const SPINNING: Self = Self {
        latency: Duration::ZERO,
        interval: Duration::ZERO,
        seek: Duration::from_micros(6_667),
        bytes_per_second: 150_000_000,
    };

    /// Returns the time to transfer `bytes` sequentially.
    #[must_use]
    pub fn transfer_time(&self, bytes: u64) -> Duration {
        Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64)
    }
}

/// The work that a modelled device has done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceUsage {
    pub requests: u64,
    pub bytes: u64,
    /// Total time during which at least one request was in progress.
    pub busy: Duration,
}

#[derive(Debug)]
pub(super) struct Model {
    device: Device,
    /// The offset after the last request.
    head: u64,
    /// The time at which the device can start another request.
    free_at: Instant,
    last_completion: Instant,
    pub(super) usage: DeviceUsage,
}

impl Model {
    pub(super) fn new(device: Device, now: Instant) -> Self {
        Self {
            device,
            head: 0,
            free_at: now,
            last_completion: now,
            usage: DeviceUsage::default(),
        }
    }

    /// Adds a read or write that arrives at `now`, and returns the time at which it completes.
    pub(super) fn submit(&mut self, now: Instant, offset: u64, bytes: u64) -> Instant {
        let device = self.device;
        let requests = bytes.div_ceil(REQUEST_BYTES);
        let mut service = device
            .transfer_time(bytes)
            .max(device.interval * requests as u32);
        if !(self.head..=self.head + SKIP_BYTES).contains(&offset) {
            service += device.seek;
        }
        self.head = offset + bytes;
        self.free_at = self.free_at.max(now) + service;
        let completion = self.free_at.max(now + device.latency);
        self.usage.requests += requests;
        self.usage.bytes += bytes;
        self.usage.busy += completion - self.last_completion.max(now);
        self.last_completion = completion;
        completion
    }
}
