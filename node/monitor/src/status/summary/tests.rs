//! Tests of the text of `weir status`.

use crate::status::certificates::SERVED;
use weir_core::report::{VolumeReport, VolumeState};
use weir_metadata::placement::failure_impact::FailureImpact;

use super::*;
use crate::status::{DegradedGuarantee, EpochStatus, RepairStatus, SlotCopies};

const TIB: u64 = 1 << 40;

fn node(name: &str) -> NodeStatus {
    NodeStatus {
        name: format!("{name}1"),
        zone: name.into(),
        state: "active".into(),
        capacity_bytes: 2 * TIB,
        version: "0.4.1".into(),
        usage: VolumeReport {
            used_bytes: TIB / 2,
            evicted_idle_seconds: Some(41 * 86_400),
            ..VolumeReport::default()
        },
        repair: RepairStatus {
            settled: true,
            ..RepairStatus::default()
        },
        up_seconds: 12 * 86_400 + 3_600,
        ..NodeStatus::default()
    }
}

fn healthy() -> ClusterStatus {
    ClusterStatus {
        leader: Some("a1".into()),
        replicas: 3,
        nodes: ["a", "b", "c"].map(node).into(),
        epochs: vec![EpochStatus {
            epoch: 1,
            owners: 3,
            waiting: Vec::new(),
        }],
        zones: ["a", "b", "c"]
            .map(|zone| ZoneLoss {
                zone: zone.into(),
                loss: FailureImpact::default(),
            })
            .into(),
        copies: SlotCopies {
            full: 16_384,
            ..SlotCopies::default()
        },
        safe_to_stop: ["a1", "b1", "c1"].map(String::from).into(),
        ..ClusterStatus::default()
    }
}

#[test]
fn a_healthy_cluster_is_four_lines() {
    let expected = "\
weir  healthy · 3 nodes in 3 zones · every blob has 3 copies · safe to stop: any one node
used 1.5 of 6.0 TiB · last evicted had been idle 41d
a1  zone a  up 12d  0.5 of 2.0 TiB   b1  zone b  up 12d  0.5 of 2.0 TiB   c1  zone c  up 12d  0.5 of 2.0 TiB
version 0.4.1 everywhere
";
    assert_eq!(healthy().to_text(), expected);
}

#[test]
fn a_diagnosis_comes_first_and_the_guarantees_last() {
    let mut status = healthy();
    status.nodes[1].state = "down".into();
    status.nodes[1].up_seconds = 0;
    status.nodes[2].version = "0.4.0".into();
    status.weaker = vec!["b1 is down (P2 fault tolerance)".into()];
    status.promises = vec![DegradedGuarantee {
        promise: "P2".into(),
        promise_names: vec!["fault tolerance".into()],
        what: "b1 is down (connection refused); all blobs have one copy fewer".into(),
        since_seconds: 180,
        until: "b1 responds or is removed".into(),
        remedy: "start b1".into(),
    }];
    status.copies = SlotCopies {
        quorum: 16_384,
        ..SlotCopies::default()
    };
    status.safe_to_stop.clear();
    status.zones[0].loss.majority_lost = true;
    let text = status.to_text();
    let lines: Vec<_> = text.lines().collect();
    assert_eq!(
        lines[..7],
        [
            "weir  degraded · 3 nodes in 3 zones, 1 down",
            "cause:  b1 is down (connection refused); all blobs have one copy fewer; since 3m",
            "builds: pulls work; pushes work",
            "        clients that use only b1 may not reach the cache",
            "to do:  start b1",
            "all blobs have fewer than 3 copies · safe to stop: no node",
            "- losing zone a stops pushes of refs (no majority of voters is left)",
        ]
    );
    assert!(text.contains("b1  zone b  down"), "{text}");
    assert!(
        text.ends_with("0.4.0 on c1; 0.4.1 on a1\nguarantees affected: P2 fault tolerance\n"),
        "{text}"
    );
    // An older node sends no remedies.
    status.promises[0].remedy.clear();
    let text = status.to_text();
    assert!(
        text.contains("\nto do:  this lasts until b1 responds"),
        "{text}"
    );
}

#[test]
fn an_upgrade_that_can_be_finalized_is_mentioned() {
    let mut status = healthy();
    for node in &mut status.nodes {
        node.newest_version = 2;
    }
    status.cluster_version = 1;
    status.finalizes_at = Some("2027-01-17T08:00:00Z".into());
    let text = status.to_text();
    assert!(text.contains("finalized at 2027-01-17T08:00:00Z"), "{text}");
    status.finalizes_at = None;
    status.upgrade_held_by = vec!["b1".into()];
    let text = status.to_text();
    assert!(text.contains("held by upgrade.hold on b1"), "{text}");
    // A node that reports no newest version may run an older release.
    status.nodes[1].newest_version = 0;
    assert!(status.to_text().ends_with("version 0.4.1 everywhere\n"));
}

#[test]
fn a_certificate_is_named_in_its_last_month() {
    let mut status = healthy();
    for (seconds, said) in [
        (31 * 86_400, ""),
        (12 * 86_400, "\n- the certificate of b1 expires in 12d\n"),
        (
            0,
            "\n- the certificate of b1 has expired: clients reject it\n",
        ),
    ] {
        status.nodes[1].certificate_seconds_by_use = [(SERVED.into(), seconds)].into();
        let text = status.to_text();
        assert_eq!(text.contains("certificate"), !said.is_empty(), "{text}");
        assert!(text.contains(said), "{text}");
    }
}

#[test]
fn the_worst_is_said_of_the_copies() {
    let few = |one, none| SlotCopies {
        full: 8_192,
        one,
        none,
        ..SlotCopies::default()
    };
    for (copies, health, said) in [
        (few(8_192, 0), "healthy", "50 % of the blobs have one copy"),
        (
            few(8_191, 1),
            "partly unavailable",
            "less than 1 % of the blobs cannot be read now",
        ),
    ] {
        let status = ClusterStatus {
            copies,
            ..healthy()
        };
        let text = status.to_text();
        assert!(text.contains(health) && text.contains(said), "{text}");
    }
    let mut status = healthy();
    status.nodes[0].repair.settled = false;
    assert!(status.to_text().contains("copies are being compared"));
    status.bytes_left = 3 << 30;
    assert!(status.to_text().contains("3.0 GiB to copy"));
    status.leader = None;
    assert!(status.to_text().starts_with("weir  read-only"));
    status.safe_to_stop.pop();
    assert!(status.to_text().contains("safe to stop: any one of a1, b1"));
}

#[test]
fn a_document_of_an_older_node_is_read() {
    let text = r#"{"cluster":"c","seen_by":"n1","leader":"n1","epoch":0,"older_epochs":0,
            "replicas":3,"write_quorum":2,"under_replicated":0,"weaker":["only one zone (P1)"],
            "nodes":[]}"#;
    let status: ClusterStatus = serde_json::from_str(text).unwrap();
    assert_eq!(status.bytes_left, 0);
    let text = status.to_text();
    assert!(text.starts_with("weir  degraded · 0 nodes in 0 zones\ncause:  only one zone (P1)\n"));
}

#[test]
fn a_cluster_with_too_few_volumes_for_an_upload_is_unavailable() {
    let mut status = healthy();
    status.write_quorum = 2;
    status.weaker = vec!["b1 is down (P2 fault tolerance)".into()];
    for node in &mut status.nodes {
        node.slots = 16_384;
    }
    status.nodes[1].state = "down".into();
    assert_eq!(status.health(), Health::Degraded);
    status.nodes[2].volume = VolumeState::Fenced;
    assert_eq!(status.health(), Health::Unavailable);
    // The only owner is enough.
    status.nodes.truncate(1);
    status.epochs[0].owners = 1;
    assert_eq!(status.health(), Health::Degraded);
}

#[test]
fn a_cluster_is_called_unavailable_only_if_pulls_are_affected() {
    let check = |status: &ClusterStatus, state: &str, builds: &str| {
        let text = status.to_text();
        assert_eq!(status.health(), Health::Unavailable);
        assert!(text.starts_with(&format!("weir  {state} ·")), "{text}");
        assert!(text.contains(&format!("builds: {builds}")), "{text}");
    };
    let mut status = healthy();
    status.leader = None;
    check(&status, "read-only", "pulls work; pushes of artifacts fail");
    status.settings.push(crate::status::Setting {
        name: "refs.reads".into(),
        value: "linearizable".into(),
    });
    check(&status, "partly unavailable", "pulls of artifacts fail");

    // The volume of a single node fails.
    let mut status = healthy();
    status.nodes.truncate(1);
    (status.epochs[0].owners, status.write_quorum) = (1, 2);
    (status.nodes[0].slots, status.copies.none) = (16_384, 16_384);
    status.nodes[0].volume = VolumeState::Fenced;
    check(&status, "read-only", "pulls work; pushes and uploads fail");
    assert!(!status.to_text().contains("cannot be read"));
    status.nodes[0].volume = VolumeState::Stalled;
    check(&status, "partly unavailable", "pulls may miss");
}

#[test]
fn a_failing_archive_degrades_the_cluster_and_no_more() {
    let mut status = healthy();
    status.archive = Some(ArchiveStatus::default());
    assert_eq!(status.health(), Health::Healthy);
    status.archive.as_mut().unwrap().error = Some("access is denied".into());
    assert_eq!(status.health(), Health::Degraded);
    let text = status.to_text();
    assert!(
        text.contains("\ncause:  archive: access is denied\n"),
        "{text}"
    );
}
