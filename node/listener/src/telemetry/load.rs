//! Metrics of memory use, and of client port usage by instance and identity.

use std::{
    fmt,
    sync::{Arc, OnceLock, atomic::AtomicU64},
};

use prometheus_client::{
    metrics::{
        counter::Counter,
        family::Family,
        gauge::{ConstGauge, Gauge},
    },
    registry::Registry,
};
use weir_core::memory::MemoryShares;

use crate::listen::admission::Limits;

type Labels = Vec<(&'static str, String)>;

/// A function that returns the memory used by the store's index, in bytes.
pub type IndexBytes = Box<dyn Fn() -> u64 + Send + Sync>;

/// The data sources of the memory and usage metrics, which are set once the node has created them.
/// Clones share them.
#[derive(Clone, Default)]
pub struct Load(Arc<OnceLock<(MemoryShares, Arc<Limits>, IndexBytes)>>);

impl Load {
    pub fn watch(&self, shares: MemoryShares, limits: Arc<Limits>, index: IndexBytes) {
        let _ = self.0.set((shares, limits, index));
    }

    pub(super) fn register(&self, page: &mut Registry, may_see: &dyn Fn(&str) -> bool) {
        let Some((shares, limits, index)) = self.0.get() else {
            return;
        };
        let gauge = |bytes: u64| ConstGauge::new(bytes.min(i64::MAX as u64));
        page.register(
            "memory_limit_bytes",
            "Memory limit of this node",
            gauge(shares.limit),
        );
        let help = "The shares into which the memory limit is divided";
        page.register("memory_share_bytes", help, by_share(shares.by_name()));
        let used = limits
            .memory_in_use()
            .into_iter()
            .chain([("index", index())]);
        page.register(
            "memory_used_bytes",
            "Memory that is counted against a share: calls, requests, responses, splices, transfers or index",
            by_share(used),
        );
        let help = "Bytes of slow clients that wait in temporary files";
        page.register("spooled_bytes", help, gauge(limits.spooled_bytes()));
        register_callers(page, limits, may_see);
    }
}

fn by_share(values: impl IntoIterator<Item = (&'static str, u64)>) -> Family<Labels, Gauge> {
    let family = Family::<Labels, Gauge>::default();
    for (share, bytes) in values {
        let bytes = bytes.try_into().unwrap_or(i64::MAX);
        family
            .get_or_create(&vec![("share", share.into())])
            .set(bytes);
    }
    family
}

fn register_callers(page: &mut Registry, limits: &Limits, may_see: &dyn Fn(&str) -> bool) {
    let [requests, bytes] = [(); 2].map(|()| Family::<Labels, Counter>::default());
    let waited = Family::<Labels, Counter<f64, AtomicU64>>::default();
    for row in limits
        .usage()
        .rows()
        .into_iter()
        .filter(|row| row.is_other() || may_see(&row.instance))
    {
        let labels = vec![
            ("instance_name", escaped(&row.instance)),
            ("identity", escaped(&row.identity)),
        ];
        requests.get_or_create(&labels).inc_by(row.requests);
        waited
            .get_or_create(&labels)
            .inc_by(row.waited.as_secs_f64());
        for (direction, count) in [("received", row.received_bytes), ("sent", row.sent_bytes)] {
            let labels = [&labels[..], &[("direction", direction.into())]].concat();
            bytes.get_or_create(&labels).inc_by(count);
        }
    }
    page.register(
        "caller_requests",
        "Requests by instance and identity",
        requests,
    );
    page.register(
        "caller_bytes",
        "Bytes of bodies by instance, identity and direction: received or sent",
        bytes,
    );
    let help = "Time that requests waited for memory, their turn or a rate limit, by instance and identity";
    page.register("caller_wait_seconds", help, waited);
}

/// Escapes a client's text for use as a label value, because the encoder does no escaping.
fn escaped(text: &str) -> String {
    let text = text.replace('\\', "\\\\").replace('"', "\\\"");
    text.replace(char::is_control, "\u{fffd}")
}

impl fmt::Debug for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Load").finish_non_exhaustive()
    }
}
