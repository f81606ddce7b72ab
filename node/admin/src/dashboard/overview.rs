//! The dashboard's first page: health, traffic, nodes, space and retention.

use std::collections::BTreeMap;

use maud::{Html, html};
use weir_core::{
    clock::unix_now,
    report::VolumeState,
    types::units::display::{bytes_text, duration_text, names_text, time_text, used_text},
};
use weir_monitor::status::{ClusterStatus, DataSizes, NodeStatus, forecast_text};

use super::figure;

pub(super) fn overview(status: &ClusterStatus, charts: &Html, retention_rules: &str) -> Html {
    html! {
        header class=(status.health().name()) {
            h1 { "The cluster is " (status.state_text()) }
            dl.diagnosis {
                @for (label, lines) in status.diagnosis().parts() {
                    dt { (label) }
                    dd { @for line in lines { p { (with_code(line)) } } }
                }
            }
            p {
                (status.facts().join(" · "))
                @if let Some(anonymous) = &status.anonymous { " · " (anonymous.text) }
            }
            ul { @for warning in status.warnings() { li { (with_code(&warning)) } } }
            @if let Some(guarantees) = status.degraded_guarantees_text() { p.note { (guarantees) } }
        }
        h2 { "Availability" }
        (charts)
        h2 { "Durability" }
        (transfer(status))
        (zones(status))
        h2 { "Capacity" }
        (space(status))
        (savings(&status.data))
        (retention(status, retention_rules))
        (external_sources(status))
        footer.note { "As seen by " (status.seen_by) " · " (status.versions_text()) }
    }
}

/// Renders a line of the status, with the commands that it has in backticks as code.
fn with_code(line: &str) -> Html {
    html! {
        @for (index, part) in line.split('`').enumerate() {
            @if index % 2 == 0 { (part) } @else { code { (part) } }
        }
    }
}

/// Renders the progress of repair and drains across the cluster.
fn transfer(status: &ClusterStatus) -> Html {
    html! {
        @if status.bytes_left > 0 {
            p role="status" {
                "Repair has " b { (bytes_text(status.bytes_left)) } " to copy"
                @if let Some(seconds) = status.eta_seconds {
                    ", at " (bytes_text(status.bytes_per_second)) " per second: about "
                    b { (duration_text(seconds)) } " left"
                }
                "."
            }
        }
    }
}

fn zones(status: &ClusterStatus) -> Html {
    let mut zones: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for node in &status.nodes {
        zones.entry(&node.zone).or_default().push(node);
    }
    html! {
        .zones {
            @for (zone, nodes) in zones {
                fieldset {
                    legend { "Zone " (zone) }
                    @for one in nodes { (node(one, status.safe_to_stop.contains(&one.name))) }
                }
            }
        }
    }
}

fn node(node: &NodeStatus, is_safe_to_stop: bool) -> Html {
    let (health, state) = match (&*node.state, node.volume) {
        ("down", _) => ("unavailable", "down"),
        (_, VolumeState::Ok) if !node.raft_trouble.is_empty() => ("degraded", "not voting"),
        (_, VolumeState::Ok) if node.certificate_seconds == Some(0) => {
            ("degraded", "certificate expired")
        }
        ("active", VolumeState::Ok) => ("healthy", "active"),
        (state, VolumeState::Ok) => ("degraded", state),
        (_, volume) => ("degraded", volume.name()),
    };
    let used = node.usage.used_bytes;
    let repair = &node.repair;
    html! {
        article class=(health) aria-label=(node.name) {
            p.title { b { (node.name) } span.state { (state) } }
            @if node.is_up() {
                progress value=(used) max=(node.capacity_bytes.max(1)) aria-label="space in use" {}
                p { (used_text(used, node.capacity_bytes)) " · " (node.blobs) " blobs" }
                @if repair.lacking_blobs > 0 { p { (bytes_text(repair.lacking_bytes)) " to fetch" } }
                @if repair.surplus_blobs > 0 {
                    p { (bytes_text(repair.surplus_bytes)) " to hand off" }
                }
                @if node.short_of_room { p { "evicts blobs that a larger node keeps" } }
                @if !node.unreachable.is_empty() {
                    p { "cannot reach " (names_text(node.unreachable.clone())) }
                }
                (certificate(node, unix_now()))
                p.note {
                    (node.role) " · up " (duration_text(node.up_seconds)) " · "
                    @if is_safe_to_stop { "safe to stop" } @else { b { "do not stop" } }
                }
            }
            @if !node.why.is_empty() { p.note { (node.why) } }
        }
    }
}

/// Renders the expiry of the certificate that a node presents to clients.
fn certificate(node: &NodeStatus, now: u64) -> Html {
    let renewal_fails = node
        .acme_trouble
        .as_ref()
        .is_some_and(|text| !text.is_empty());
    html! {
        @if let Some(seconds @ 1..) = node.certificate_seconds {
            @let end = time_text(now.saturating_add(seconds));
            p.note.problem[renewal_fails] {
                "certificate expires in " (duration_text(seconds)) ", on "
                time datetime=(end) { (end.split('T').next().unwrap_or_default()) }
            }
        }
    }
}

fn space(status: &ClusterStatus) -> Html {
    let used = status.sum(|node| node.usage.used_bytes);
    let capacity = status.sum(|node| node.capacity_bytes);
    let (full_in, why) = match status.least(|node| node.usage.full_in_seconds) {
        None => ("–".into(), "not growing"),
        Some(0) => ("full".into(), "the normal state of a cache"),
        Some(seconds) => (
            forecast_text(seconds),
            "until the first node is full, at the last hour's rate",
        ),
    };
    let evicted = bytes_text(status.sum(|node| node.usage.evicted_bytes_day));
    let idle = status.least(|node| node.usage.evicted_idle_seconds);
    html! {
        .cards {
            (figure("Used", &used_text(used, capacity), &html! {
                progress value=(used) max=(capacity.max(1)) aria-label="space in use" {}
            }))
            (figure("Full in", &full_in, &html! { p.note { (why) } }))
            (figure("Evicted in the last day", &evicted, &html! {
                @if let Some(idle) = idle {
                    p.note { "the last evicted blob had been idle for " (duration_text(idle)) }
                }
            }))
        }
    }
}

fn savings(data: &DataSizes) -> Html {
    let deduplicated = match data.deduplication_counted_at {
        Some(_) => bytes_text(data.deduplication_saved_bytes),
        None => "–".into(),
    };
    html! {
        .cards {
            (figure("Logical size", &bytes_text(data.logical_bytes), &html! {
                p.note { "of all copies, stored in " (bytes_text(data.stored_bytes)) }
            }))
            (figure("Saved by compression", &bytes_text(data.compression_saved_bytes), &html! {
                @if data.compression_backlog_bytes > 0 {
                    p.note { (bytes_text(data.compression_backlog_bytes)) " still to compress" }
                }
            }))
            (figure("Saved by deduplication", &deduplicated, &html! {
                @match data.deduplication_counted_at {
                    Some(at) => { p.note { "in the blobs of refs, counted at " (time_text(at)) } }
                    None => { p.note { "the blobs of refs are not counted yet" } }
                }
                @if let Some(share) = data.uploads_text() {
                    p.note { (share) " since the nodes started" }
                }
            }))
        }
    }
}

fn retention(status: &ClusterStatus, rules: &str) -> Html {
    let usage = &status.retention;
    html! {
        article {
            h3 { "Retention rules and pins" }
            @if !usage.rules.is_empty() {
                table {
                    tr { th { "Kept by" } th { "Refs" } th { "Logical size" } }
                    @for row in &usage.rules {
                        tr { td { (row.name) } td { (row.refs) } td { (bytes_text(row.bytes)) } }
                    }
                }
                p.note {
                    "counted at " (time_text(usage.at)) " · all copies of the retained data take about "
                    (bytes_text(status.data.retained_stored_bytes)) " on disk"
                }
            }
            @if rules.trim().is_empty() {
                p { "There are no rules: unpinned data is evicted least recently used first." }
            } @else {
                details { summary { "Show the rules" } pre { (rules) } }
            }
        }
    }
}

/// Renders the archive and the upstreams, if there are any.
fn external_sources(status: &ClusterStatus) -> Html {
    html! {
        @if let Some(archive) = &status.archive {
            article.degraded[!archive.troubles().is_empty()] {
                h3 { "Archive" }
                code { (archive.url) }
                p { (archive.facts().join(" · ")) }
            }
        }
        @if !status.upstreams.is_empty() {
            article {
                h3 { "Upstreams" }
                @for upstream in &status.upstreams {
                    p { b { (upstream.name) } " " code { (upstream.url) } }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_header_is_a_diagnosis_that_ends_with_the_guarantees() {
        let status = ClusterStatus {
            promises: vec![weir_monitor::status::DegradedGuarantee {
                promise: "P3, P4".into(),
                promise_names: Vec::new(),
                what: "<n2> is down".into(),
                since_seconds: 5,
                until: String::new(),
                remedy: "run `weir recover`".into(),
            }],
            ..ClusterStatus::default()
        };
        let page = overview(&status, &html! {}, "").into_string();
        let places = [
            "The cluster is read-only",
            "&lt;n2&gt; is down",
            "pulls work; pushes of artifacts fail",
            "run <code>weir recover</code>",
            "P3 durable refs",
        ];
        let places = places.map(|part| page.find(part).expect(part));
        assert!(places.is_sorted(), "{page}");
    }

    #[test]
    fn savings_say_what_they_cover() {
        let mut data = DataSizes {
            compression_saved_bytes: 2 << 20,
            compression_backlog_bytes: 1 << 20,
            ..DataSizes::default()
        };
        let page = savings(&data).into_string();
        for part in ["2.0 MiB", "1.0 MiB still to compress", "not counted yet"] {
            assert!(page.contains(part), "{part} in {page}");
        }
        data.deduplication_saved_bytes = 5 << 20;
        data.deduplication_counted_at = Some(0);
        let page = savings(&data).into_string();
        for part in ["5.0 MiB", "in the blobs of refs, counted at 1970"] {
            assert!(page.contains(part), "{part} in {page}");
        }
    }

    #[test]
    fn repair_is_shown_while_it_lasts_with_the_time_left_if_known() {
        let page = |bytes_left, eta_seconds| {
            let status = ClusterStatus {
                bytes_left,
                bytes_per_second: 1 << 20,
                eta_seconds,
                ..ClusterStatus::default()
            };
            transfer(&status).into_string()
        };
        assert_eq!(page(0, None), "");
        assert!(page(40 << 20, None).contains("MiB</b> to copy."));
        let left = format!("about <b>{}</b> left.", duration_text(40));
        assert!(page(40 << 20, Some(40)).contains(&left));
    }
}
