//! Counters of client traffic, which can be added up over nodes and over time.

use std::{ops::AddAssign, time::Duration};

use prost::Message;
use serde::{Deserialize, Serialize, Serializer};

/// Counts of client requests, lookups and bytes over a period of time.
#[derive(Clone, PartialEq, Eq, Message, Serialize, Deserialize)]
#[serde(default)]
pub struct Traffic {
    /// Histogram of request durations: see [`Self::bucket`]. Empty buckets at its end may be missing.
    #[serde(serialize_with = "all_buckets")]
    #[prost(uint64, repeated, tag = 1)]
    pub durations: Vec<u64>,
    /// Number of requests that failed through a fault of the cluster.
    #[prost(uint64, tag = 2)]
    pub errors: u64,
    /// Number of lookups of refs, action results and values. `hits` counts the successful ones.
    #[prost(uint64, tag = 3)]
    pub lookups: u64,
    #[prost(uint64, tag = 4)]
    pub hits: u64,
    #[prost(uint64, tag = 5)]
    pub read_bytes: u64,
    #[prost(uint64, tag = 6)]
    pub written_bytes: u64,
}

impl Traffic {
    /// Number of buckets in `durations`. The last one counts all requests from about a minute
    /// upwards.
    pub const BUCKETS: usize = 28;

    /// Returns the first bucket whose upper bound exceeds `duration`. The bound of bucket `n` is 2ⁿ
    /// µs.
    #[must_use]
    pub fn bucket(duration: Duration) -> usize {
        let bits = u128::BITS - duration.as_micros().leading_zeros();
        (bits as usize).min(Self::BUCKETS - 1)
    }

    #[must_use]
    pub fn requests(&self) -> u64 {
        self.durations.iter().sum()
    }

    /// Returns the percentage of lookups that were hits, or `None` if there were no lookups.
    #[must_use]
    pub fn hit_percent(&self) -> Option<f64> {
        (self.lookups > 0).then(|| 100.0 * self.hits as f64 / self.lookups as f64)
    }

    /// Returns the upper bound of the bucket that contains this percentile of the request
    /// durations, or `None` if there were no requests.
    #[must_use]
    pub fn percentile(&self, percent: u64) -> Option<Duration> {
        let rank = (self.requests() * percent).div_ceil(100).max(1);
        let mut seen = 0;
        let bucket = self.durations.iter().position(|count| {
            seen += count;
            seen >= rank
        });
        bucket.map(|bucket| Duration::from_micros(1 << bucket))
    }

    /// Returns the increase since an earlier reading, or `None` if a counter has decreased, as it
    /// does after a restart.
    #[must_use]
    pub fn since(mut self, mut earlier: Self) -> Option<Self> {
        for (count, earlier) in self.counters().zip(earlier.counters()) {
            *count = count.checked_sub(*earlier)?;
        }
        Some(self)
    }

    fn counters(&mut self) -> impl Iterator<Item = &mut u64> {
        let Self {
            durations,
            errors,
            lookups,
            hits,
            read_bytes,
            written_bytes,
        } = self;
        durations.resize(Self::BUCKETS, 0);
        [errors, lookups, hits, read_bytes, written_bytes]
            .into_iter()
            .chain(durations)
    }
}

fn all_buckets<S: Serializer>(durations: &[u64], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq((0..Traffic::BUCKETS).map(|bucket| durations.get(bucket).unwrap_or(&0)))
}

impl AddAssign for Traffic {
    fn add_assign(&mut self, mut more: Self) {
        for (count, more) in self.counters().zip(more.counters()) {
            *count = count.saturating_add(*more);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_percentile_is_at_most_twice_the_true_one() {
        let mut traffic = Traffic::default();
        assert_eq!(traffic.percentile(99), None);
        traffic.durations.resize(Traffic::BUCKETS, 0);
        for (micros, count) in [(100, 98), (3_000, 1), (u64::MAX, 1)] {
            traffic.durations[Traffic::bucket(Duration::from_micros(micros))] += count;
        }
        let micros = |percent| traffic.percentile(percent).unwrap().as_micros();
        assert_eq!([50, 99].map(micros), [128, 4_096]);
    }
}
