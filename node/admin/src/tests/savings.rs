//! Protects: savings add up, also while nodes are down or run the previous release, and plans
//! compare disks with stored bytes.

use weir_core::{
    ClusterId, Digest,
    report::{Census, Traffic},
};
use weir_metadata::{
    ClusterVersion,
    retention::{Usage, UsageRow},
};
use weir_monitor::{
    data_sizes, metrics,
    status::{ClusterStatus, DataSizes},
};

use super::*;

const GIB: u64 = 1 << 30;

const CENSUS: Census = Census {
    at: 7,
    logical_bytes: 1_000,
    deduplicated_bytes: 300,
    kept_deduplicated_bytes: 200,
};

/// Returns reports in which each node stores 100 bytes. n1 and n2 compress, and n3 reports like the
/// previous release.
async fn mixed_reports(cluster: &Cluster) -> MemberReports {
    let mut reports = MemberReports::collect(&cluster.admin.monitor.poller).await;
    for id in 1..=3 {
        let old = Report {
            bytes: 100,
            ..Report::default()
        };
        let report = match id {
            3 => old,
            _ => old.with_compression(150, 10),
        };
        reports.by_node.insert(NodeId(id), Ok(report));
    }
    reports
}

fn node(reports: &mut MemberReports, id: u64) -> &mut Report {
    let report = reports.by_node.get_mut(&NodeId(id));
    report.unwrap().as_mut().unwrap()
}

#[tokio::test]
async fn status_and_metrics_add_up_the_savings_of_all_copies() {
    let cluster = Cluster::of(3, 3, 2);
    let parts = &cluster.admin.monitor;
    let mut reports = mixed_reports(&cluster).await;
    let leader = node(&mut reports, 1);
    leader.census = Some(CENSUS);
    (leader.chunked_upload_bytes, leader.chunked_upload_new_bytes) = (50, 5);

    let status =
        weir_monitor::status_document::document(parts, &reports, Vec::new(), Traffic::default());
    let mut json = serde_json::to_value(&status).unwrap();
    let expected = serde_json::json!({
        "logical_bytes": 2_700,
        "stored_bytes": 300,
        "compression_saved_bytes": 300,
        "compression_backlog_bytes": 20,
        "deduplication_saved_bytes": 2_100,
        "deduplication_counted_at": 7,
        "retained_stored_bytes": 300,
        "chunked_upload_bytes": 50,
        "chunked_upload_new_bytes": 5,
    });
    assert_eq!(json["data"], expected);
    let sizes = status
        .nodes
        .iter()
        .map(|node| (node.bytes, node.uncompressed_bytes));
    assert_eq!(Vec::from_iter(sizes), [(100, 250), (100, 250), (100, 100)]);
    let text = status.to_text();
    assert!(text.contains("\n2.6 KiB stored in 300 B · "), "{text}");
    let page = metrics::text(
        NodeId(1),
        &cluster.admin.monitor.metrics,
        &Report::default(),
        &reports,
        &|_| true,
    );
    for line in [
        "weir_data_bytes{kind=\"logical\"} 2700",
        "weir_data_bytes{kind=\"deduplication_saved\"} 2100",
        "weir_data_bytes{kind=\"compression_backlog\"} 20",
    ] {
        assert!(page.lines().any(|known| known == line), "{line} in\n{page}");
    }

    // The document of a node of the previous release.
    json.as_object_mut().unwrap().remove("data");
    for node in json["nodes"].as_array_mut().unwrap() {
        let node = node.as_object_mut().unwrap();
        node.retain(|key, _| !key.starts_with("uncompressed"));
    }
    let old: ClusterStatus = serde_json::from_value(json).unwrap();
    assert_eq!(old.data, DataSizes::default());
    assert!(!old.to_text().contains("saves"));

    // Like its stored bytes, the savings of a node that is down do not count.
    reports.by_node.insert(NodeId(3), Err("down".into()));
    assert_eq!(data_sizes::of(&reports).deduplication_saved_bytes, 1_400);
}

#[tokio::test]
async fn the_census_of_a_former_leader_holds_until_the_leader_has_its_own() {
    let cluster = Cluster::of(3, 3, 2);
    let mut reports = mixed_reports(&cluster).await;
    assert_eq!(data_sizes::of(&reports).deduplication_counted_at, None);
    node(&mut reports, 2).census = Some(Census { at: 99, ..CENSUS });
    assert_eq!(data_sizes::of(&reports).deduplication_counted_at, Some(99));
    node(&mut reports, 1).census = Some(CENSUS);
    assert_eq!(data_sizes::of(&reports).deduplication_counted_at, Some(7));
}

#[tokio::test]
async fn without_a_census_retained_bytes_follow_from_the_last_pass() {
    let cluster = Cluster::of(3, 3, 2);
    let row = |name: &str, bytes| UsageRow {
        name: name.into(),
        refs: 1,
        bytes,
    };
    let end = Command::EndPass {
        pass: 1,
        changed: 0,
        nodes: Default::default(),
        usage: Usage {
            rules: vec![row("month", 80), row("pins", 20), row("no rule", 500)],
            ..Usage::default()
        },
    };
    cluster.consensus.propose(end).await.unwrap();
    let data = data_sizes::of(&mixed_reports(&cluster).await);
    assert_eq!(data.retained_stored_bytes, 3 * 100 / 2);
}

#[tokio::test(start_paused = true)]
async fn the_leader_counts_refs_without_any_rule() {
    let cluster = Cluster::of(1, 1, 1);
    super::refs::push(&cluster, "token:ci", 100, "", "urn:a").await;
    tokio::time::sleep(Duration::from_secs(310)).await;
    let census = (cluster.admin.monitor.poller.report)().census.unwrap();
    assert_eq!(census.logical_bytes, Digest::of(b"built").size);
    assert_eq!(census.kept_deduplicated_bytes, 0);
}

#[tokio::test(start_paused = true)]
async fn a_plan_counts_moved_bytes_with_and_without_compression() {
    let consensus = MemoryConsensus::empty(NodeId(1));
    let init = Command::InitCluster {
        cluster: ClusterId(1),
        version: ClusterVersion::NEWEST,
        settings: Settings {
            replicas: 1,
            write_quorum: 1,
            ..Settings::default()
        },
        access: String::new(),
    };
    consensus.propose(init).await.unwrap();
    for number in 1..=2 {
        let id = NodeId(number);
        let member = member(number);
        let added = consensus.propose(Command::AddMember { id, member });
        added.await.unwrap();
    }
    let nodes = [NodeId(1), NodeId(2)].into();
    let activated = consensus.propose(Command::Activate { nodes });
    activated.await.unwrap();
    let cluster = Cluster::on(consensus, 2);
    cluster.down(2);
    let request = PlanRequest {
        drain: "n2".into(),
        ..PlanRequest::default()
    };
    let own = Report {
        bytes: GIB,
        capacity_bytes: 3 * GIB,
        ..Report::default()
    };
    *cluster.report.lock().unwrap() = own.with_compression(3 * GIB, 0);
    let plan = cluster.admin.members.plan(&request).await.unwrap();
    assert_eq!(plan.moved_uncompressed_bytes, 4 * plan.moved_bytes);
    let text = plan.to_text();
    assert!(text.contains(" GiB uncompressed) to move"), "{text}");
}
