//! Protects: `/metrics` and `weir status` report the copies of blobs correctly, and the metrics
//! page stays small.

use std::{collections::BTreeSet, convert::Infallible};

use tower::{Layer, ServiceExt, service_fn};
use weir_core::{
    report::{CertificateReport, VolumeReport},
    testing::manual::{check_or_update, read, replace_section},
};
use weir_listener::{
    config::ApiConfig,
    listen::admission::Limits,
    telemetry::{
        metrics::{Cache, Lookup},
        requests::{Callers, RequestLayer},
    },
};
use weir_metadata::{
    archive::{ArchiveConfig, ArchiveId, ArchiveStep, BucketConfig, CredentialSource},
    push::DropReason,
    upstreams::Upstream,
};
use weir_monitor::{metrics, safe_to_stop, status::SlotCopies, status_document};

use super::*;

pub(super) async fn page(cluster: &Cluster, own: &Report) -> String {
    let reports = MemberReports::collect(&cluster.admin.monitor.poller).await;
    metrics::text(
        NodeId(1),
        &cluster.admin.monitor.metrics,
        own,
        &reports,
        &|_| true,
    ) + &metrics::upstreams_text(&cluster.admin.monitor.upstreams)
}

#[tokio::test]
async fn metrics_are_numbers_with_bounded_labels() {
    let cluster = Cluster::of(3, 3, 2);
    cluster.down(3);
    let own = Report {
        blobs: 5,
        bytes: 100,
        volume: VolumeReport {
            used_bytes: 130,
            ..VolumeReport::default()
        },
        version: "1.2.3".into(),
        ..Report::default()
    };
    cluster
        .admin
        .monitor
        .metrics
        .lookups
        .count(Cache::Refs, Lookup::Hit);
    let page = page(&cluster, &own).await;
    for line in [
        "weir_build_info{version=\"1.2.3\"} 1",
        "weir_store_blobs 5",
        "weir_store_bytes{kind=\"blobs\"} 100",
        "weir_store_bytes{kind=\"overhead\"} 30",
        "weir_evicted_bytes_total 0",
        "weir_volume_ok 1",
        "weir_repair_bytes_remaining 0",
        "weir_epoch 1",
        "weir_leader 1",
        "weir_term 1",
        "weir_slots{copies=\"full\"} 0",
        "weir_slots{copies=\"quorum\"} 16384",
        "weir_members{state=\"down\"} 1",
        "weir_promise_weaker{promise=\"P2\",name=\"fault tolerance\"} 1",
        "weir_promise_weaker{promise=\"P1\",name=\"durable blobs\"} 0",
        "weir_cache_lookups_total{service=\"refs\",result=\"hit\"} 1",
        "weir_cache_lookups_total{service=\"refs\",result=\"unreachable\"} 0",
        "weir_requests_seconds_count{service=\"ByteStream\",method=\"Write\",code=\"UNAVAILABLE\"} 0",
    ] {
        assert!(page.lines().any(|known| known == line), "{line} in\n{page}");
    }
    let values = page.lines().filter(|line| !line.starts_with('#'));
    for line in values {
        let (name, value) = line.rsplit_once(' ').unwrap();
        assert!(
            name.starts_with("weir_") && value.parse::<f64>().is_ok(),
            "{line}"
        );
        assert!(!name.contains("n3"), "{line}");
    }
}

/// Creates a cluster with an upstream and an archive, neither of which is ever contacted.
async fn with_sources() -> Cluster {
    let cluster = Cluster::of(3, 3, 2);
    let name = "a".into();
    let upstream = Some(Box::new(Upstream::new("http://a.invalid")));
    let bucket = BucketConfig {
        url: "s3://a/b".into(),
        endpoint: Some("http://b.invalid".into()),
        region: "a".into(),
        ca: None,
        credentials: CredentialSource::Environment,
    };
    let config = Box::new(ArchiveConfig {
        scrub_bytes: None,
        id: ArchiveId(1),
        bucket,
        grace_seconds: 60,
        backup_seconds: 60,
    });
    let step = ArchiveStep::Configure { config };
    for command in [
        Command::SetUpstream { name, upstream },
        Command::ChangeArchive { step },
    ] {
        cluster.admin.cluster.propose(command).await.unwrap();
    }
    // The reports take the state from the view, which a task updates.
    let mut view = cluster.admin.monitor.poller.view.clone();
    view.wait_for(|view| view.state().archive.is_some())
        .await
        .unwrap();
    cluster
}

/// Adds the metrics of the client port's memory, callers and dropped pushes.
fn with_load(cluster: Cluster) -> Cluster {
    let config = ApiConfig::default();
    let load = &cluster.admin.monitor.metrics.load;
    load.watch(config.memory_shares(), Limits::new(&config), Box::new(|| 0));
    for reason in [
        DropReason::Failed,
        DropReason::Immutable,
        DropReason::Blocked,
    ] {
        cluster.admin.monitor.metrics.dropped_pushes.count(reason);
    }
    cluster
}

#[tokio::test]
async fn the_reference_pages_list_every_metric() {
    let own = Report {
        volume: VolumeReport {
            evicted_blobs: 1,
            evicted_idle_seconds: Some(1),
            retained_bytes: Some(1),
            retained_limit_bytes: Some(2),
            full_in_seconds: Some(1),
            ..VolumeReport::default()
        },
        certificate: Some(CertificateReport::default()),
        acme_trouble: Some(String::new()),
        ..Report::default()
    };
    let page = page(&with_load(with_sources().await), &own).await;
    let path = "docs/metrics.md";
    check_or_update(
        path,
        &replace_section(&read(path), "metrics", |_| table_of(&page)),
    );
}

/// Returns a Markdown table of the metrics on a page, in alphabetical order.
fn table_of(page: &str) -> String {
    let row = |family: &str| {
        let mut lines = family.lines();
        let (name, help) = lines.next()?.split_once(' ')?;
        let (_, kind) = lines.next()?.rsplit_once(' ')?;
        let sample = lines.next().filter(|line| !line.starts_with('#'))?;
        let pairs = sample.split(['{', ',']).skip(1);
        let labels = pairs.filter_map(|pair| Some(format!("`{}`", pair.split_once('=')?.0)));
        let labels = Vec::from_iter(labels).join(", ");
        Some(format!("| `{name}` | {kind} | {labels} | {help} |\n"))
    };
    let families = page.split("# HELP ").skip(1);
    let rows =
        families.map(|family| row(family).unwrap_or_else(|| panic!("no sample of {family}")));
    "| Name | Type | Labels | Meaning |\n|---|---|---|---|\n".to_owned()
        + &String::from_iter(BTreeSet::from_iter(rows))
}

#[tokio::test]
async fn a_page_of_metrics_leaves_room_for_the_codes_of_a_busy_node() {
    let cluster = Cluster::of(3, 3, 2);
    let lines = page(&cluster, &Report::default()).await.lines().count();
    assert!(lines < 600, "{lines} lines");
}

#[tokio::test]
async fn no_requests_make_a_page_longer_than_its_documented_limit() {
    let cluster = with_load(Cluster::of(3, 3, 2));
    let layer = RequestLayer::new(&cluster.admin.monitor.metrics, Callers::Clients);
    for path in ["/", "/cas/0", "/ac/0", "/kv/a/b"] {
        for method in ["GET", "HEAD", "PUT", "POST", "DELETE"] {
            for status in [200, 304, 400, 404, 503] {
                let service = layer.layer(service_fn(async |_: http::Request<()>| {
                    let response = http::Response::builder().status(status);
                    Ok::<_, Infallible>(response.body(()).unwrap())
                }));
                let request = http::Request::builder().method(method).uri(path);
                drop(service.oneshot(request.body(()).unwrap()).await);
            }
        }
    }
    let page = page(&cluster, &Report::default()).await;
    // Add the lines for 64 retention rules and the pins, and for four metrics that this node does
    // not export.
    let lines = page.lines().count() + 65 * 2 + 4 * 3;
    assert!(lines < 1_100, "{lines} lines");
    let counts = page.lines().filter_map(|line| {
        let series = line.strip_prefix("weir_requests_seconds_count")?;
        series.rsplit_once(' ')?.1.parse::<u64>().ok()
    });
    assert_eq!(counts.sum::<u64>(), 100, "each request is counted");
}

#[tokio::test(start_paused = true)]
async fn copies_are_those_on_nodes_that_answer() {
    let cluster = Cluster::of(3, 3, 2);
    let all = 16_384;
    let copies = async || cluster.admin.status().await.copies;
    let none = SlotCopies::default();
    assert_eq!(copies().await, SlotCopies { full: all, ..none });
    cluster.down(3);
    assert_eq!(
        copies().await,
        SlotCopies {
            quorum: all,
            ..none
        }
    );
    cluster
        .report
        .lock()
        .unwrap()
        .volume
        .set_state(VolumeState::Fenced);
    assert_eq!(copies().await, SlotCopies { one: all, ..none });
    cluster.down(2);
    assert_eq!(copies().await, SlotCopies { none: all, ..none });
    // While blobs are moving, those that have not moved yet count.
    let growing = Cluster::of(4, 1, 1);
    growing.admin.members.drain("n4", false).await.unwrap();
    growing.down(4);
    let copies = growing.admin.status().await.copies;
    assert!(
        copies.none > 3_000 && copies.none + copies.full == all,
        "{copies:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_node_is_safe_to_stop_if_nobody_notices() {
    let safe = async |cluster: &Cluster| {
        let mut reports = MemberReports::collect(&cluster.admin.monitor.poller).await;
        reports.roles.voters = reports.members().keys().copied().collect();
        let view = &reports.view;
        let voters = reports.members().keys().copied().collect();
        let (_, losses) = status_document::losses(view.state(), view.current().unwrap(), &voters);
        let safe = safe_to_stop::SafeToStop::of(&reports, &losses);
        [safe.entirely, safe.except_results].concat()
    };
    let cluster = Cluster::of(3, 3, 2);
    assert_eq!(safe(&cluster).await, ["n1", "n2", "n3"]);
    // Without n2 or n3, only one node would accept uploads.
    cluster
        .report
        .lock()
        .unwrap()
        .volume
        .set_state(VolumeState::Refusing);
    assert_eq!(safe(&cluster).await, ["n1"]);
    cluster
        .report
        .lock()
        .unwrap()
        .volume
        .set_state(VolumeState::Ok);
    cluster.down(3);
    assert_eq!(
        safe(&cluster).await,
        [""; 0],
        "two of three voters are left"
    );
    // The blobs that n1 still has to fetch may be on only one of the other nodes.
    let incomplete = Cluster::of(4, 2, 1);
    incomplete.report.lock().unwrap().repair.lacking_blobs = 1;
    assert_eq!(safe(&incomplete).await, ["n1"]);
}
