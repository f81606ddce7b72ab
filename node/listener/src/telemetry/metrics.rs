//! The counters and histograms behind `/metrics` that are updated as events happen.
//!
//! Label values come from fixed lists or are limited in number, so that a node's metrics page has
//! little more than a thousand lines.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, histogram::Histogram},
    registry::Registry,
};
use weir_core::report::Traffic;
use weir_metadata::push::DropReason;
use weir_proto::cluster::build_entry::Outcome;

use super::{
    activity::Activity,
    blob_sizes::BlobSizes,
    load::Load,
    peer_bytes::PeerBytes,
    request_names::{self, RequestName},
};
use crate::listen::ConnectionCounts;

/// The histogram bucket bounds for request durations, in seconds. They range from a lookup served
/// from memory to an upload of several gigabytes.
const REQUEST_SECONDS: [f64; 7] = [0.001, 0.004, 0.016, 0.064, 0.25, 1.0, 15.0];

/// Maximum number of request series in addition to the 34 that are initialized to zero and the four
/// of [`overflow`]. Each series is ten lines, and the rest of the page has up to 465.
const MAX_EXTRA_SERIES: usize = 25;

/// All metrics that this node counts. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Metrics {
    pub requests: RequestTimes,
    pub activity: Activity,
    pub lookups: Lookups,
    pub dropped_pushes: DroppedPushes,
    pub sizes: BlobSizes,
    /// Counts the uploads and pushes that were acknowledged but discarded because of an access
    /// rule.
    pub skipped: Counter,
    pub connections: ConnectionCounts,
    pub peer_bytes: PeerBytes,
    pub load: Load,
}

impl Metrics {
    /// Returns the totals of client traffic since startup.
    pub fn traffic(&self) -> Traffic {
        let (hits, lookups) = match self.activity.builds() {
            Some(builds) => builds.hits_and_lookups(),
            None => {
                let totals = Lookup::ALL.map(|result| self.lookups.total(result));
                (self.lookups.total(Lookup::Hit), totals.iter().sum())
            }
        };
        Traffic {
            hits,
            lookups,
            read_bytes: self.sizes.read.bytes(),
            written_bytes: self.sizes.written.bytes(),
            ..self.activity.requests()
        }
    }

    /// Registers all these metrics in a registry.
    pub fn register(&self, page: &mut Registry) {
        self.register_for(page, &|_| true);
    }

    /// Like [`Self::register`], without the instances that the reader may not see.
    pub fn register_for(&self, page: &mut Registry, may_see: &dyn Fn(&str) -> bool) {
        page.register(
            "requests_seconds",
            "Time from the start of a request to the end of its response",
            self.requests.series.clone(),
        );
        page.register(
            "failed_blobs",
            "Blobs that failed inside a batch request that itself succeeded, by status code",
            self.requests.failed_blobs.clone(),
        );
        page.register(
            "cache_lookups",
            "Lookups by result: hit, absent, incomplete (one of its blobs is missing) or \
             unreachable (too few nodes respond)",
            self.lookups.results.clone(),
        );
        page.register(
            "unconfirmed_ref_misses",
            "Ref lookups that returned a miss because the cluster is degraded, by reason",
            self.lookups.unconfirmed.clone(),
        );
        self.sizes.register(page);
        page.register(
            "skipped_writes",
            "Uploads and pushes acknowledged but dropped because of an access rule",
            self.skipped.clone(),
        );
        page.register(
            "dropped_pushes",
            "Pushes acknowledged but dropped to protect a ref, by reason: failed, immutable or blocked",
            self.dropped_pushes.0.clone(),
        );
        self.connections.register(page);
        self.peer_bytes.register(page);
        self.load.register(page, may_see);
    }
}

/// The durations and counts of requests, by method and status. Clones share them.
#[derive(Clone, Debug)]
pub struct RequestTimes {
    series: Family<RequestLabels, Histogram>,
    /// The number of series that may still be added. The blocking mutex is held only to add one.
    remaining_series: Arc<Mutex<usize>>,
    failed_blobs: Family<[(&'static str, &'static str); 1], Counter>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, EncodeLabelSet)]
struct RequestLabels {
    service: &'static str,
    method: &'static str,
    code: &'static str,
}

impl Default for RequestTimes {
    fn default() -> Self {
        let times = Self {
            series: Family::new_with_constructor(|| Histogram::new(REQUEST_SECONDS)),
            remaining_series: Arc::new(Mutex::new(MAX_EXTRA_SERIES)),
            failed_blobs: Family::default(),
        };
        times.record_failed_blobs("UNAVAILABLE", 0);
        for name in request_names::initialized_to_zero() {
            for code in ["OK", "UNAVAILABLE"] {
                drop(times.series.get_or_create(&labels(name, code)));
            }
        }
        times
    }
}

impl RequestTimes {
    pub(super) fn record_failed_blobs(&self, code: &'static str, count: u64) {
        self.failed_blobs
            .get_or_create(&[("code", code)])
            .inc_by(count);
    }

    pub(super) fn record(
        &self,
        name: RequestName,
        code: &'static str,
        is_fault: bool,
        time: Duration,
    ) {
        let mut labels = labels(name, code);
        let seconds = time.as_secs_f64();
        if let Some(histogram) = self.series.get(&labels) {
            return histogram.observe(seconds);
        }
        let mut remaining_series = self.remaining_series.lock();
        // Another request may have added the series in the meantime.
        if self.series.get(&labels).is_none() {
            match *remaining_series {
                0 => labels = overflow(name, is_fault),
                _ => *remaining_series -= 1,
            }
        }
        self.series.get_or_create(&labels).observe(seconds);
    }
}

/// Returns the fallback labels for a request once the limit on series is reached. They preserve
/// what alerts need: whether the request came from a client, and whether the server was at fault.
fn overflow(name: RequestName, is_fault: bool) -> RequestLabels {
    let is_from_client =
        name.service.starts_with("http/") || request_names::of_clients().any(|known| known == name);
    RequestLabels {
        service: if is_from_client { "clients" } else { "other" },
        method: "overflow",
        code: if is_fault { "fault" } else { "other" },
    }
}

fn labels(name: RequestName, code: &'static str) -> RequestLabels {
    RequestLabels {
        service: name.service,
        // Each method and code takes ten lines, and these services have fifty methods.
        method: match name.service {
            "Peer" | "Raft" | "Admin" => "all",
            _ => name.method,
        },
        code,
    }
}

/// The cache in which a lookup is made.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Cache {
    Refs,
    Actions,
    Values,
}

/// The outcome of a cache lookup.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Lookup {
    Hit,
    /// No node has the entry.
    Absent,
    /// The entry exists, but one of its blobs is missing.
    Incomplete,
    /// Too few nodes responded to determine whether the entry exists.
    Unreachable,
}

/// The reason why a ref lookup returned a miss although the ref may exist.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unconfirmed {
    /// No majority confirmed that this node has the latest refs.
    NoQuorum,
    /// This node is still opening or reloading its refs or access rules.
    NoState,
    /// A blob of the ref is only on nodes that do not respond.
    Unreadable,
}

impl Unconfirmed {
    const ALL: [Self; 3] = [Self::NoQuorum, Self::NoState, Self::Unreadable];

    /// Returns the reason's name as it appears in metrics and responses.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::NoQuorum => "no_quorum",
            Self::NoState => "no_state",
            Self::Unreadable => "unreadable",
        }
    }
}

impl Cache {
    const ALL: [Self; 3] = [Self::Refs, Self::Actions, Self::Values];
}

impl Lookup {
    const ALL: [Self; 4] = [Self::Hit, Self::Absent, Self::Incomplete, Self::Unreachable];
}

impl From<Lookup> for Outcome {
    fn from(lookup: Lookup) -> Self {
        match lookup {
            Lookup::Hit => Self::Hit,
            Lookup::Absent => Self::Absent,
            Lookup::Incomplete => Self::Incomplete,
            Lookup::Unreachable => Self::Unreachable,
        }
    }
}

/// The number of pushes that were dropped to protect a ref, by reason. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct DroppedPushes(Family<[(&'static str, &'static str); 1], Counter>);

impl DroppedPushes {
    pub fn count(&self, reason: DropReason) {
        self.0.get_or_create(&[("reason", reason.name())]).inc();
    }
}

/// The numbers of lookups by cache and outcome. Clones share them.
#[derive(Clone, Debug)]
pub struct Lookups {
    results: Family<LookupLabels, Counter>,
    unconfirmed: Family<[(&'static str, &'static str); 1], Counter>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, EncodeLabelSet)]
struct LookupLabels {
    service: &'static str,
    result: &'static str,
}

impl Default for Lookups {
    fn default() -> Self {
        let lookups = Self {
            results: Family::default(),
            unconfirmed: Family::default(),
        };
        for reason in Unconfirmed::ALL {
            drop(
                lookups
                    .unconfirmed
                    .get_or_create(&[("reason", reason.name())]),
            );
        }
        for result in Lookup::ALL {
            for cache in Cache::ALL {
                drop(lookups.of(cache, result));
            }
        }
        lookups
    }
}

impl Lookups {
    /// Counts one lookup in `cache` with its outcome.
    pub fn count(&self, cache: Cache, result: Lookup) {
        self.of(cache, result).inc();
    }

    /// Counts a ref lookup that returned an unconfirmed miss. Its outcome is recorded as
    /// `unreachable`.
    pub fn count_unconfirmed(&self, reason: Unconfirmed) {
        self.count(Cache::Refs, Lookup::Unreachable);
        let labels = [("reason", reason.name())];
        self.unconfirmed.get_or_create(&labels).inc();
    }

    fn total(&self, result: Lookup) -> u64 {
        Cache::ALL
            .iter()
            .map(|cache| self.of(*cache, result).get())
            .sum()
    }

    fn of(&self, cache: Cache, result: Lookup) -> impl std::ops::Deref<Target = Counter> {
        self.results.get_or_create(&LookupLabels {
            service: match cache {
                Cache::Refs => "refs",
                Cache::Actions => "actions",
                Cache::Values => "values",
            },
            result: match result {
                Lookup::Hit => "hit",
                Lookup::Absent => "absent",
                Lookup::Incomplete => "incomplete",
                Lookup::Unreachable => "unreachable",
            },
        })
    }
}
