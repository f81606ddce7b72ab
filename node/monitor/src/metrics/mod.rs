//! `/metrics`, in the text format of Prometheus.
//!
//! The page has the counters of this node ([`Metrics`]), its report on itself, and the state of the
//! cluster as any node knows it. Label values are bounded: they name guarantees, states, rules and
//! upstreams, never nodes or clients.

mod cluster;
mod sources;

use std::{collections::BTreeMap, time::Duration};

use prometheus_client::{
    encoding::{EncodeCounterValue, EncodeGaugeValue, prometheus_text},
    metrics::{
        counter::ConstCounter,
        family::Family,
        gauge::{ConstGauge, Gauge},
        info::Info,
    },
    registry::Registry,
};
use weir_core::{
    NodeId, background,
    clock::unix_now,
    report::{CertificateReport, Report, VolumeState},
};
use weir_listener::telemetry::metrics::Metrics;

use crate::{member_reports::MemberReports, status::certificates::expiries};

pub use self::sources::upstreams_text;
pub use prometheus_text::CONTENT_TYPE;

/// Renders the page: this node as it is now, the cluster as of the latest reports.
pub fn text(
    me: NodeId,
    metrics: &Metrics,
    own: &Report,
    reports: &MemberReports,
    may_see: &dyn Fn(&str) -> bool,
) -> String {
    let mut page = Page::new();
    metrics.register_for(&mut page.0, may_see);
    page.node(own);
    page.incidents(own);
    if let Some(certificate) = &own.certificate {
        page.certificate(certificate);
    }
    if let Some(trouble) = &own.acme_trouble {
        let help = "0 if the certificate from the ACME CA is missing, or its renewal is failing; absent without acme.domains";
        page.gauge("acme_ok", help, u64::from(trouble.is_empty()));
    }
    page.tasks();
    page.repair(own);
    page.cluster(me, reports);
    page.data(reports);
    page.retention(&reports.view.state().retention.usage);
    page.gauge(
        "damaged_refs",
        "Pinned or archived refs that have lost a blob, and pinned refs that are misses for another reason",
        reports.view.state().retention.damaged.refs.len() + reports.hidden_pins.count,
    );
    if let Some(archive) = &reports.view.state().archive {
        page.archive(&archive.progress, unix_now());
        page.gauge(
            "archive_readable",
            "1 if this node can read the bucket; absent without an archive",
            u64::from(
                own.archive_trouble.is_empty()
                    || own
                        .archive_trouble
                        .starts_with(weir_archive::CANNOT_WRITE_BACKUPS),
            ),
        );
    }
    page.encode()
}

struct Page(Registry);

impl Page {
    fn new() -> Self {
        Self(Registry::with_prefix("weir"))
    }

    fn encode(&self) -> String {
        let mut text = String::new();
        // Writing to a string does not fail.
        let _ = prometheus_text::encode(&mut text, &self.0);
        text
    }

    fn node(&mut self, own: &Report) {
        let usage = &own.volume;
        let version = Info::new([("version", own.version.clone())]);
        self.0.register("build", "Version of this node", version);
        self.gauge("store_blobs", "Blobs on this node", own.blobs);
        self.gauges(
            "store_bytes",
            "Disk space in use, by kind: the bytes of blobs, and overhead",
            ["kind"],
            [
                (["blobs"], own.bytes),
                (["overhead"], usage.used_bytes.saturating_sub(own.bytes)),
            ],
        );
        self.gauge(
            "store_limit_bytes",
            "Disk space that this node may use for blobs",
            own.capacity_bytes,
        );
        self.gauge(
            "store_high_water_bytes",
            "Disk space in use above which the least recently used blobs are evicted",
            usage.high_water_bytes,
        );
        if let Some(seconds) = usage.full_in_seconds {
            let help = "Time until the store is full at the rate of the last hour; 0 if it is full; absent while usage is not growing";
            self.gauge("store_full_in_seconds", help, seconds);
        }
        self.gauge(
            "volume_ok",
            "1 if the volume is in use, also when it is full",
            u64::from(own.volume.state() != VolumeState::Fenced),
        );
        self.gauge(
            "volume_stalled",
            "1 if a write has been stalled for so long that the volume accepts no blobs",
            u64::from(own.volume.state() == VolumeState::Stalled),
        );
        self.gauge(
            "volume_oldest_write_seconds",
            "Age of the oldest write or sync that has not returned",
            Duration::from_millis(own.volume.oldest_write_ms).as_secs_f64(),
        );
        self.gauge(
            "refusing",
            "1 if uploads are being rejected, because every blob is leased or the disk is full",
            u64::from(own.volume.state() == VolumeState::Refusing),
        );
        self.gauge(
            "raft_reserve_lacking_bytes",
            "Bytes missing from the disk space that is reserved for Raft",
            own.volume.raft_lacking_bytes,
        );
        if let Some(seconds) = usage.evicted_idle_seconds {
            let help = "Idle time of the last evicted blob, apart from those of instances with a fallback; absent before the first eviction";
            self.gauge("evicted_age_seconds", help, seconds);
        }
        if usage.evicted_blobs > 0 {
            let help =
                "Bytes that were copied out of evicted segments; absent before the first eviction";
            self.counter("compacted_bytes", help, usage.compacted_bytes);
            let help = "Bytes that are due for eviction, in segments that are not yet worth rewriting; absent before the first eviction";
            self.gauge("stranded_bytes", help, usage.stranded_bytes);
        }
        if let Some((bytes, limit)) = usage.retained_bytes.zip(usage.retained_limit_bytes) {
            self.gauge(
                "retained_bytes",
                "Stored bytes that rules and pins retain; absent without build_reserve",
                bytes,
            );
            self.gauge(
                "retained_limit_bytes",
                "Bytes that build_reserve leaves to retained blobs; absent without that setting",
                limit,
            );
        }
        self.counter(
            "evicted_bytes",
            "Bytes that were evicted",
            usage.evicted_bytes,
        );
        self.counter(
            "evicted_blobs",
            "Blobs that were evicted",
            usage.evicted_blobs,
        );
        self.counter(
            "unkept_pushes",
            "Pushes and values acknowledged but dropped, because the store was full or unreachable",
            own.unkept_pushes,
        );
        self.counter(
            "withdrawn_refs",
            "Refs that this node garbage-collected, because their blobs were gone",
            own.withdrawn_refs,
        );
    }

    fn incidents(&mut self, own: &Report) {
        self.gauge(
            "raft_ok",
            "0 if this node does not participate in Raft; `weir status` has the reason",
            u64::from(own.raft_trouble.is_empty()),
        );
        self.counter(
            "state_reloads",
            "Times that this node set its state aside and reloaded it from the leader",
            own.state_reloads,
        );
        self.counter(
            "dropped_log_lines",
            "Log lines that were dropped, because standard error was blocked",
            own.dropped_log_lines,
        );
    }

    fn tasks(&mut self) {
        let mut failing = BTreeMap::<String, u64>::new();
        for task in background::list() {
            *failing.entry(task.name).or_default() |= u64::from(task.failing);
        }
        self.gauges(
            "task_failing",
            "1 if the last run of a background task has failed",
            ["task"],
            failing.into_iter().map(|(name, failing)| ([name], failing)),
        );
    }

    fn certificate(&mut self, certificate: &CertificateReport) {
        self.gauges(
            "certificate_expiry_timestamp_seconds",
            "Time at which a certificate of this node expires, in seconds since 1970; absent without TLS",
            ["use"],
            expiries(*certificate).map(|(usage, end)| ([usage], end)),
        );
        self.counter(
            "certificate_failed_reloads",
            "Changes of TLS files that could not be loaded; the previous files remain in use; absent without TLS",
            certificate.failed_reloads,
        );
    }

    fn repair(&mut self, own: &Report) {
        let repair = &own.repair;
        let scrub = &own.scrub;
        self.gauge(
            "repair_blobs_remaining",
            "Blobs that this node owns and has to fetch",
            repair.lacking_blobs,
        );
        self.gauge(
            "repair_bytes_remaining",
            "Bytes that this node owns and has to fetch",
            repair.lacking_bytes,
        );
        self.gauge(
            "repair_declined_blobs",
            "Lower bound on the blobs that this node owns and others hold, but that its full store has no space for",
            repair.declined_blobs,
        );
        self.gauge(
            "repair_surplus_blobs",
            "Blobs that this node holds for others",
            repair.surplus_blobs,
        );
        self.gauge(
            "repair_surplus_bytes",
            "Bytes that this node holds for others",
            repair.surplus_bytes,
        );
        self.gauge(
            "repair_settled",
            "1 if the last comparison reached every member and found nothing to do",
            u64::from(repair.settled),
        );
        self.gauge(
            "repair_errors",
            "1 if the last comparison ended with an error, which `weir status` names",
            u64::from(!repair.trouble.is_empty()),
        );
        self.counter(
            "repair_fetched_blobs",
            "Blobs that repair fetched",
            repair.fetched_blobs,
        );
        self.counter(
            "repair_fetched_bytes",
            "Bytes that repair fetched",
            repair.fetched_bytes,
        );
        self.gauge(
            "scrub_running",
            "1 while copies are being verified",
            u64::from(scrub.running),
        );
        self.gauge(
            "scrub_verified_bytes",
            "Bytes verified in the current pass, or else in the last one",
            scrub.verified_bytes,
        );
        self.counter("scrub_damaged", "Copies found damaged", scrub.damaged);
        self.counter(
            "scrub_passes",
            "Finished passes over all copies",
            scrub.passes,
        );
    }

    fn gauge<N>(&mut self, name: &str, help: &str, value: N)
    where
        N: EncodeGaugeValue + std::fmt::Debug + Send + Sync + 'static,
    {
        self.0.register(name, help, ConstGauge::new(value));
    }

    /// Registers a counter that counts from the start of the process.
    fn counter<N>(&mut self, name: &str, help: &str, value: N)
    where
        N: EncodeCounterValue + std::fmt::Debug + Send + Sync + 'static,
    {
        self.0.register(name, help, ConstCounter::new(value));
    }

    /// Registers one gauge with a value for each set of labels.
    fn gauges<const LABELS: usize>(
        &mut self,
        name: &str,
        help: &str,
        labels: [&'static str; LABELS],
        values: impl IntoIterator<Item = ([impl Into<String>; LABELS], u64)>,
    ) {
        let family = Family::<Vec<(&'static str, String)>, Gauge>::default();
        for (of, value) in values {
            let labelled = labels.into_iter().zip(of.map(Into::into)).collect();
            let value = value.try_into().unwrap_or(i64::MAX);
            family.get_or_create(&labelled).set(value);
        }
        self.0.register(name, help, family);
    }
}
