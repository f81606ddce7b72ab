//! Metrics of upstreams and the archive. A cluster without them exports none.

use prometheus_client::metrics::{counter::Counter, family::Family, gauge::Gauge};
use weir_metadata::archive::ArchiveProgress;
use weir_upstream::{Counts, UpstreamClients};

use super::Page;

type Labeled<M> = Family<Vec<(&'static str, String)>, M>;

/// Renders this node's counts for each upstream, to be appended to the page.
pub fn upstreams_text(upstreams: &UpstreamClients) -> String {
    let clients = upstreams.current();
    if clients.is_empty() {
        return String::new();
    }
    let up = Labeled::<Gauge>::default();
    let [lookups, failed, requests, read] = std::array::from_fn(|_| Labeled::<Counter>::default());
    for client in clients {
        let Counts {
            hits,
            misses,
            failures,
            blob_requests,
            bytes,
        } = &*client.counts;
        let is_up = client.outage().is_none();
        let name = ("upstream", client.name.clone());
        up.get_or_create(&vec![name.clone()]).set(is_up.into());
        for (family, result, count) in [
            (&lookups, Some("hit"), hits),
            (&lookups, Some("miss"), misses),
            (&failed, None, failures),
            (&requests, None, blob_requests),
            (&read, None, bytes),
        ] {
            let mut labels = vec![name.clone()];
            labels.extend(result.map(|result| ("result", result.to_owned())));
            family.get_or_create(&labels).inc_by(count.get());
        }
    }
    let mut page = Page::new();
    let registry = page.0.sub_registry_with_prefix("upstream");
    registry.register(
        "up",
        "0 from repeated failures until a success; absent without upstreams",
        up,
    );
    registry.register(
        "lookups",
        "Lookups of refs and action results, by result: hit or miss; absent without upstreams",
        lookups,
    );
    registry.register(
        "failures",
        "Requests that failed or were skipped; absent without upstreams",
        failed,
    );
    registry.register(
        "blob_requests",
        "Calls that read blobs; absent without upstreams",
        requests,
    );
    registry.register(
        "read_bytes",
        "Blob bytes received; absent without upstreams",
        read,
    );
    page.encode()
}

impl Page {
    pub(super) fn archive(&mut self, progress: &ArchiveProgress, now: u64) {
        let age = |time: u64| match time {
            0 => 0,
            _ => now.saturating_sub(time),
        };
        self.gauges(
            "archive_refs",
            "Refs by state: archived, waiting or damaged; absent without an archive",
            ["state"],
            [
                (["archived"], progress.archived_refs),
                (["waiting"], progress.waiting_refs),
                (["damaged"], progress.damaged_refs),
            ],
        );
        self.gauge(
            "archive_waiting_seconds",
            "Time since refs began to wait for the archive; 0 if none waits; absent without an archive",
            age(progress.waiting_since),
        );
        self.gauge(
            "archive_backup_age_seconds",
            "Age of the newest backup in the bucket; 0 before the first; absent without an archive",
            age(progress.backup_at),
        );
        self.gauge(
            "archive_failing",
            "1 if the last round of archiving failed; absent without an archive",
            u64::from(progress.error.is_some()),
        );
    }
}
