//! Statistics of calls: counts, latency, and the longest time without a success. They are recorded
//! for each RPC, both per node and over all nodes.

use std::{
    collections::BTreeMap,
    fmt::{self, Write as _},
    sync::Arc,
};

use parking_lot::Mutex;
use tonic::Code;

/// The node number of the rows that cover all nodes.
pub(crate) const ANY_NODE: u16 = u16::MAX;

/// Number of latency buckets per doubling. A percentile is at most 25% too high.
const BUCKETS_PER_DOUBLING: u64 = 4;

/// The calls that workloads make.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Rpc {
    FindMissing,
    BatchUpdate,
    BatchRead,
    Write,
    QueryWrite,
    Read,
    FetchBlob,
    PushBlob,
    GetResult,
    UpdateResult,
    GetValue,
    PutValue,
}

/// Statistics of one RPC on one node.
#[derive(Clone, Debug, Default)]
pub struct Row {
    /// Number of successful calls, including NOT_FOUND and rejections of invalid input.
    pub succeeded: u64,
    /// Number of calls that were rejected with RESOURCE_EXHAUSTED.
    pub(crate) shed: u64,
    /// Number of failed calls, by status code.
    pub failed: BTreeMap<i32, u64>,
    /// The longest outage, in microseconds. An outage begins at the start of a failed call, or at
    /// the last success before that call ended if that is later. It lasts until the next success or
    /// the last call.
    pub longest_gap: u64,
    /// Histogram of the latencies of successful calls.
    buckets: Vec<u64>,
    /// Start of the current outage, if a call has failed and none succeeded since.
    outage_start: Option<u64>,
    /// End time of the last call.
    last: u64,
    /// End time of the last successful call.
    last_success: u64,
}

impl Row {
    /// Returns the total number of calls.
    #[must_use]
    pub fn calls(&self) -> u64 {
        self.succeeded + self.shed + self.failed.values().sum::<u64>()
    }

    /// Returns the success rate of the calls that were not shed, or 1 if there were none.
    #[must_use]
    pub fn success(&self) -> f64 {
        match self.calls() - self.shed {
            0 => 1.0,
            calls => self.succeeded as f64 / calls as f64,
        }
    }

    /// Returns the latency, in microseconds, within which this fraction of the successful calls
    /// completed.
    #[must_use]
    pub fn latency(&self, share: f64) -> u64 {
        let wanted = (self.succeeded as f64 * share).ceil() as u64;
        let mut counted = 0;
        for (bucket, count) in self.buckets.iter().enumerate() {
            counted += count;
            if counted >= wanted && counted > 0 {
                return upper_bound(bucket as u64);
            }
        }
        0
    }

    fn add(&mut self, start: u64, end: u64, code: Code) {
        self.last = self.last.max(end);
        match code {
            Code::Ok | Code::NotFound | Code::InvalidArgument | Code::OutOfRange => {
                self.succeeded += 1;
                self.last_success = self.last_success.max(end);
                if let Some(since) = self.outage_start.take() {
                    self.longest_gap = self.longest_gap.max(end.saturating_sub(since));
                }
                let bucket = bucket(end.saturating_sub(start)) as usize;
                if self.buckets.len() <= bucket {
                    self.buckets.resize(bucket + 1, 0);
                }
                self.buckets[bucket] += 1;
            }
            Code::ResourceExhausted => self.shed += 1,
            code => {
                *self.failed.entry(code as i32).or_default() += 1;
                // Other calls may have succeeded while this one was hanging.
                self.outage_start
                    .get_or_insert(start.max(self.last_success));
            }
        }
    }

    /// Returns a copy in which an ongoing outage counts up to the last call.
    fn with_ongoing_outage(&self) -> Row {
        let mut row = self.clone();
        if let Some(since) = row.outage_start {
            row.longest_gap = row.longest_gap.max(row.last.saturating_sub(since));
        }
        row
    }
}

fn bucket(micros: u64) -> u64 {
    let micros = micros.max(1);
    let doubling = u64::from(micros.ilog2());
    let step = ((micros - (1 << doubling)) * BUCKETS_PER_DOUBLING) >> doubling;
    doubling * BUCKETS_PER_DOUBLING + step
}

fn upper_bound(bucket: u64) -> u64 {
    let base = 1_u64 << (bucket / BUCKETS_PER_DOUBLING);
    base + (base * (bucket % BUCKETS_PER_DOUBLING + 1)).div_ceil(BUCKETS_PER_DOUBLING)
}

/// Statistics of all calls, by RPC and node. Clones share the same data.
///
/// The blocking mutex is held only for short synchronous sections.
#[derive(Clone, Debug, Default)]
pub struct Meter(Arc<Mutex<BTreeMap<(Rpc, u16), Row>>>);

/// A snapshot of a meter.
#[derive(Clone, Debug, Default)]
pub struct Report(pub BTreeMap<(Rpc, u16), Row>);

impl Meter {
    /// Records one call.
    pub fn add(&self, rpc: Rpc, node: u16, start: u64, end: u64, code: Code) {
        let mut rows = self.0.lock();
        for node in [node, ANY_NODE] {
            rows.entry((rpc, node)).or_default().add(start, end, code);
        }
    }

    /// Returns a snapshot of the statistics.
    #[must_use]
    pub fn report(&self) -> Report {
        let rows = self.0.lock();
        Report(
            rows.iter()
                .map(|(at, row)| (*at, row.with_ongoing_outage()))
                .collect(),
        )
    }
}

impl Report {
    /// Returns the statistics of an RPC over all nodes.
    #[must_use]
    pub(crate) fn over_all(&self, rpc: Rpc) -> Option<&Row> {
        self.0.get(&(rpc, ANY_NODE))
    }

    /// Returns only the rows that cover all nodes.
    #[must_use]
    pub fn summary(&self) -> Report {
        let rows = self.0.iter().filter(|((_, node), _)| *node == ANY_NODE);
        Report(rows.map(|(at, row)| (*at, row.clone())).collect())
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for ((rpc, node), row) in &self.0 {
            let mut codes = String::new();
            for (code, count) in &row.failed {
                write!(codes, " {:?} {count}", Code::from_i32(*code))?;
            }
            let node = match *node {
                ANY_NODE => "all".to_owned(),
                node => node.to_string(),
            };
            writeln!(
                f,
                "{rpc:?} at {node}: {} answered, {} shed,{codes} p50 {} us, p99 {} us, gap {} ms",
                row.succeeded,
                row.shed,
                row.latency(0.5),
                row.latency(0.99),
                row.longest_gap / 1000,
            )?;
        }
        Ok(())
    }
}
