//! Protects: health, copies and "safe to stop" follow from what nodes report that they hold and
//! can do, not from placement alone.

use weir_core::report::{CertificateReport, RepairReport, Traffic, VolumeReport};
use weir_monitor::{
    metrics,
    status::{ClusterStatus, Health},
};

use super::*;

const NOW: u64 = 1_800_000_000;
const DAY: u64 = 86_400;
const GIB: u64 = 1 << 30;

/// A cluster in which every node votes, together with member reports that a test can change.
struct Scene {
    cluster: Cluster,
    reports: MemberReports,
}

impl Scene {
    async fn of(count: u64, replicas: u32, write_quorum: u32) -> Self {
        Self::on(Cluster::of(count, replicas, write_quorum)).await
    }

    /// Creates a scene in which every responding member has been up for a day and is settled.
    async fn on(cluster: Cluster) -> Self {
        cluster.consensus.promote_all();
        let mut reports = MemberReports::collect(&cluster.admin.monitor.poller).await;
        for report in reports.by_node.values_mut().flatten() {
            *report = Report {
                blobs: 1_000,
                up_seconds: DAY,
                unix_seconds: NOW,
                volume: VolumeReport {
                    high_water_bytes: 10 * GIB,
                    ..VolumeReport::default()
                },
                repair: RepairReport {
                    settled: true,
                    look_age_ms: 1,
                    ..RepairReport::default()
                },
                ..Report::default()
            };
        }
        Self { cluster, reports }
    }

    fn node(&mut self, id: u64) -> &mut Report {
        let report = self.reports.by_node.get_mut(&NodeId(id));
        report.unwrap().as_mut().unwrap()
    }

    fn silence(&mut self, id: u64) {
        let error = Err("connection refused".into());
        self.reports.by_node.insert(NodeId(id), error);
    }

    fn cut(&mut self, from: u64, to: u64) {
        let unreachable = &mut self.node(from).unreachable;
        unreachable.insert(to, "no route".into());
    }

    fn status(&self) -> ClusterStatus {
        let admin = &self.cluster.admin;
        let reports = &self.reports;
        let promises = admin.monitor.promises(reports);
        weir_monitor::status_document::document(
            &admin.monitor,
            reports,
            promises,
            Traffic::default(),
        )
    }

    /// Checks the health, the nodes that are safe to stop, and a part of the text.
    #[track_caller]
    fn check(&self, health: Health, safe: &[&str], said: &str) {
        let status = self.status();
        let text = status.to_text();
        assert_eq!(status.health(), health, "{text}");
        assert_eq!(status.safe_to_stop, safe, "{text}");
        assert!(text.contains(said), "{said} in\n{text}");
    }

    /// Checks a line of the metrics of n1.
    #[track_caller]
    fn exports(&self, line: &str) {
        let me = NodeId(1);
        let counters = &self.cluster.admin.monitor.metrics;
        let own = self.reports.report(me).unwrap();
        let page = metrics::text(me, counters, own, &self.reports, &|_| true);
        assert!(page.lines().any(|known| known == line), "{line} in\n{page}");
    }
}

const ALL: &[&str] = &["n1", "n2", "n3"];

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn slots_of_a_removed_node_are_under_replicated_until_their_handoff_is_done() {
        let cluster = Cluster::of(5, 2, 2);
        cluster.report.lock().unwrap().blobs = 1;
        cluster.down(5);
        let lost = cluster.admin.status().await.nodes[4].slots;
        cluster.remove("n5", true, false).await.unwrap();
        let mut scene = Scene::on(cluster).await;
        assert_eq!(scene.status().under_replicated, lost);
        scene.exports(&format!("weir_under_replicated_slots {lost}"));

        scene.cluster.hand_off(&[1, 2, 3], 2).await;
        scene = Scene::on(scene.cluster).await;
        assert!((1..lost).contains(&scene.status().under_replicated));
        scene.cluster.hand_off(&[4], 2).await;
        assert_eq!(Scene::on(scene.cluster).await.status().under_replicated, 0);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_drain_leaves_no_slot_under_replicated() {
        let cluster = Cluster::of(4, 3, 2);
        cluster.admin.members.drain("n4", false).await.unwrap();
        assert_eq!(Scene::on(cluster).await.status().under_replicated, 0);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_node_that_returns_is_under_replicated_until_it_has_caught_up() {
        let mut scene = Scene::of(3, 2, 2).await;
        scene.node(2).repair = RepairReport::default();
        let status = scene.status();
        assert_eq!(status.under_replicated, status.nodes[1].slots);
        assert_eq!(status.safe_except_results, ["n2"]);
        scene.check(Health::Healthy, &[], "copies are being compared");
        scene.node(2).repair.look_age_ms = 1;
        scene.node(2).repair.lacking_blobs = 7;
        assert_eq!(scene.status().under_replicated, 7);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn blobs_of_unknown_size_are_not_zero_bytes_left() {
        let cluster = Cluster::of(3, 3, 2);
        {
            let mut report = cluster.report.lock().unwrap();
            (report.blobs, report.bytes) = (10, 10 << 20);
            report.repair.lacking_blobs = 542;
        }
        let text = cluster.admin.status().await.to_text();
        assert!(text.contains("fetched them: 542.0 MiB left"), "{text}");
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_large_node_is_not_safe_to_stop_once_the_small_ones_evict() {
        let mut scene = Scene::of(3, 3, 2).await;
        for small in [2, 3] {
            scene.node(small).volume.high_water_bytes = GIB;
        }
        scene.check(Health::Healthy, ALL, "every blob has 3 copies ·");
        scene.node(2).volume.evicted_blobs = 1;
        scene.check(Health::Degraded, ALL, "older blobs have fewer than 3");
        scene.node(3).volume.evicted_blobs = 1;
        let said = "n1 keeps what is evicted on n2, n3 (space for 10.0 GiB against 1.0 GiB)";
        scene.check(Health::Degraded, &["n2", "n3"], said);
        assert_eq!(scene.status().under_replicated, 0, "waiting does not help");

        for small in [2, 3] {
            scene.node(small).repair.declined_blobs = 5_000;
        }
        scene.reports.roles.leader = Some(NodeId(2));
        scene.silence(1);
        let said = "older ones that only it had space for cannot be read";
        scene.check(Health::Degraded, &[], said);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_full_cache_with_equal_volumes_is_healthy() {
        let mut scene = Scene::of(3, 3, 2).await;
        for (id, declined) in [(1, 0), (2, 120), (3, 300)] {
            scene.node(id).volume.evicted_blobs = 5_000;
            scene.node(id).repair.declined_blobs = declined;
        }
        scene.node(3).volume.high_water_bytes = 9 * GIB;
        let said = "every blob has 3 copies, except those being evicted";
        scene.check(Health::Healthy, ALL, said);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn equal_volumes_in_uneven_zones_are_healthy_and_keep_older_blobs_in_one_zone() {
        let mut members: Vec<_> = (1..=4).map(|id| (NodeId(id), member(id))).collect();
        members[3].1.zone = "zone-1".into();
        let consensus = MemoryConsensus::founded(Settings::default(), members).unwrap();
        let mut scene = Scene::on(Cluster::on(consensus, 4)).await;
        for id in [2, 3] {
            scene.node(id).volume.evicted_blobs = 1;
        }
        let said = "older blobs have fewer than 3 copies";
        scene.check(Health::Healthy, &["n2", "n3"], said);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn faults_come_before_their_consequences_and_each_has_a_remedy() {
        let mut scene = Scene::of(3, 3, 2).await;
        scene.silence(2);
        scene.node(3).volume.set_state(VolumeState::Fenced);
        scene.reports.roles.leader = None;
        let text = scene.status().to_text();
        let places = [
            "weir  partly unavailable",
            "cause:  n2 is down",
            "the volume of n3 is not in use",
            "no leader is known",
            "builds: pulls of artifacts miss",
            "pushes and uploads fail",
            "action results and key-value entries may miss",
            "to do:  start n2",
            "restart n3 on a healthy volume",
            "weir recover",
            "guarantees affected: P1 durable blobs, P2",
        ];
        let places = places.map(|part| text.find(part).unwrap_or_else(|| panic!("{part}: {text}")));
        assert!(places.is_sorted(), "{text}");
        assert_eq!(text.matches("P2").count(), 1, "{text}");
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn links_between_other_nodes_count() {
        let mut scene = Scene::of(3, 3, 2).await;
        scene.cut(2, 3);
        let said = "n2 cannot reach n3 (no route)";
        scene.check(Health::Degraded, &["n2", "n3"], said);
        scene.cut(2, 1);
        scene.check(Health::Degraded, &["n2"], "the leader: pushes from there");
        assert_eq!(scene.status().nodes[1].unreachable, ["n1", "n3"]);
        // The peers of a node that has just started are still backing off.
        let mut scene = Scene::of(3, 3, 2).await;
        scene.cut(2, 3);
        scene.node(3).up_seconds = 1;
        scene.check(Health::Healthy, &["n2", "n3"], "");
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn a_node_reports_an_unreachable_peer_until_it_answers_again() {
        let cluster = Cluster::of(3, 3, 2);
        let report = cluster.admin.peer_report();
        cluster.down(3);
        tokio::time::sleep(Duration::from_millis(5_100)).await;
        assert!(report().unreachable.keys().eq([&3]));
        cluster.peers.heal();
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(report().unreachable, BTreeMap::new());
        assert!(!report().leaderless);
        cluster.consensus.set_quorum(false);
        assert!(report().leaderless);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_leader_that_does_not_answer_is_no_leader() {
        let mut scene = Scene::of(5, 3, 2).await;
        scene.reports.roles.leader = Some(NodeId(2));
        scene.silence(2);
        scene.check(Health::Unavailable, &[], "cannot reach the leader, n2");
        let row = &scene.status().nodes[1];
        assert_eq!((&*row.state, &*row.role), ("down", "voter"));
        scene.exports("weir_leader_known 0");
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_stalled_volume_holds_no_copies_and_casts_no_vote() {
        let mut scene = Scene::of(3, 3, 2).await;
        let stalled = scene.node(1);
        stalled.volume.set_state(VolumeState::Stalled);
        stalled.volume.oldest_write_ms = 12_500;
        scene.reports.roles.leader = Some(NodeId(2));
        scene.check(Health::Degraded, &["n1"], "the volume of n1 is stalled");
        assert_eq!(scene.status().under_replicated, 16_384);
        scene.exports("weir_volume_stalled 1");
        scene.exports("weir_volume_oldest_write_seconds 12.5");

        let mut scene = Scene::of(3, 3, 2).await;
        for id in [2, 3] {
            scene.node(id).volume.set_state(VolumeState::Stalled);
        }
        scene.check(Health::Unavailable, &[], "all blobs have one copy");
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_node_outside_raft_is_no_part_of_the_majority() {
        let mut scene = Scene::of(3, 3, 2).await;
        scene.node(3).raft_trouble = "its log was lost".into();
        let said = "n3 accepts no pushes of refs: its log was lost";
        scene.check(Health::Degraded, &["n3"], said);
        scene.node(3).raft_trouble.clear();
        scene.node(3).leaderless = true;
        scene.check(Health::Degraded, &["n3"], "n3 knows no leader");
        scene.node(1).raft_trouble = "its log was lost".into();
        scene.exports("weir_raft_ok 0");
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_full_node_takes_no_uploads_between_two_refusals() {
        let mut scene = Scene::of(3, 3, 2).await;
        scene.node(3).repair.lacking_blobs = 9;
        scene.node(3).repair.trouble = "this node is full".into();
        scene.check(Health::Degraded, &["n3"], "(trouble: this node is full)");
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn with_a_write_quorum_of_one_the_other_owners_must_be_settled() {
        let mut scene = Scene::of(3, 2, 1).await;
        assert_eq!(scene.status().safe_except_results, ALL);
        scene.node(3).repair.settled = false;
        assert_eq!(scene.status().safe_except_results, ["n3"]);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn with_two_replicas_no_node_is_safe_to_stop_for_action_results() {
        let scene = Scene::of(3, 2, 2).await;
        let said = "any one node, except for action results and key-value entries";
        scene.check(Health::Healthy, &[], said);
        scene.check(
            Health::Healthy,
            &[],
            "zone-1 stops writes of 68 % of the action",
        );
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn lookups_need_every_owner_until_majorities_are_adopted() {
        let scene = Scene::of(3, 3, 1).await;
        scene.check(Health::Healthy, &[], "stops lookups and writes of all");
        let cluster = scene.cluster;
        let adopted = cluster.consensus.propose(Command::AdoptMajorities);
        adopted.await.unwrap();
        let scene = Scene::on(cluster).await;
        scene.check(Health::Degraded, &[], "safe to stop: no node");
        scene.cluster.hand_off(&[1, 2, 3], 2).await;
        let mut scene = Scene::on(scene.cluster).await;
        (1..=3).for_each(|id| scene.node(id).repair.settled_epoch = 2);
        scene.check(
            Health::Healthy,
            ALL,
            "may lose blobs that were just uploaded",
        );
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn no_second_owner_of_a_result_is_safe_to_stop() {
        let mut scene = Scene::of(5, 3, 2).await;
        scene.silence(5);
        scene.check(Health::Degraded, &[], "safe to stop: no node");
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_refusal_gets_no_advice_beside_that_of_the_store() {
        let mut scene = Scene::of(3, 3, 2).await;
        scene.node(3).volume.set_state(VolumeState::Refusing);
        scene.node(3).volume.why = "no space on the disk".into();
        let text = scene.status().to_text();
        assert!(text.contains("no space on the disk"), "{text}");
        assert!(!text.contains("lease"), "{text}");
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn the_clock_that_differs_from_the_majority_is_blamed() {
        let mut scene = Scene::of(3, 3, 2).await;
        scene.node(2).unix_seconds += 30;
        scene.check(Health::Healthy, ALL, "");
        scene.node(2).unix_seconds = NOW;
        // This time the wrong clock is on the node that serves the request.
        scene.node(1).unix_seconds = NOW - 400 * DAY;
        let said = "the clock of n1 is 400d behind the other nodes";
        scene.check(Health::Degraded, ALL, said);
        assert_eq!(scene.status().weaker.len(), 1);
        scene.exports(&format!("weir_clock_offset_seconds -{}", 400 * DAY));
        scene.silence(3);
        let said = "the clocks disagree: that of n2 is 400d ahead of that of n1";
        scene.check(Health::Degraded, &[], said);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_certificate_expires_by_the_clocks_of_the_majority() {
        let mut scene = Scene::of(3, 3, 2).await;
        let until = |expires_at| {
            Some(CertificateReport {
                expires_at,
                ..CertificateReport::default()
            })
        };
        scene.node(2).certificate = until(NOW - 1);
        scene.check(Health::Degraded, ALL, "the certificate of n2 has expired");
        assert_eq!(scene.status().to_text().matches("expired").count(), 1);
        scene.node(2).certificate = until(NOW + 90 * DAY);
        scene.node(1).unix_seconds = NOW + 400 * DAY;
        assert!(!scene.status().to_text().contains("certificate"));
    }

    /// Creates three nodes with a valid ACME certificate for a.example.
    async fn with_acme() -> Scene {
        let mut scene = Scene::of(3, 3, 2).await;
        for id in 1..=3 {
            let node = scene.node(id);
            node.certificate.get_or_insert_default().expires_at = NOW + DAY;
            node.acme_trouble = Some(String::new());
            node.acme_domains = vec!["a.example".into()];
        }
        scene
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_rollout_of_domains_is_shown_and_waits_for_an_untrusted_node() {
        let mut scene = with_acme().await;
        assert!(!scene.status().to_text().contains("acme.domains"));
        scene.node(2).acme_domains.push("b.example".into());
        let said = "acme.domains differs: a.example on n1, n3; a.example, b.example on n2";
        scene.check(Health::Healthy, ALL, said);
        for (id, safe) in [(2, &ALL[1..2]), (1, &ALL[..2]), (3, ALL)] {
            scene.node(id).untrusted_domains.push("b.example".into());
            let said = format!("clients of b.example cannot verify {};", safe.join(", "));
            scene.check(Health::Degraded, safe, &said);
        }
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn acme_hides_no_expiry_of_a_file() {
        let mut scene = with_acme().await;
        let certificate = scene.node(1).certificate.as_mut().unwrap();
        certificate.file_expires_at = Some(NOW + 9 * DAY);
        certificate.client_ca_expires_at = Some(NOW + 60);
        scene.check(Health::Healthy, ALL, "tls.certificate of n1 expires in 9d");
        scene.check(Health::Healthy, ALL, "tls.client_ca of n1 expires in 1m");
        assert_eq!(scene.status().nodes[0].certificate_seconds, Some(60));
        scene
            .node(1)
            .certificate
            .as_mut()
            .unwrap()
            .client_ca_expires_at = Some(NOW);
        scene.check(Health::Degraded, ALL, "tls.client_ca of n1 has expired");
        scene.exports(&format!(
            "weir_certificate_expiry_timestamp_seconds{{use=\"client_ca\"}} {NOW}"
        ));
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn incidents_that_are_over_are_shown_and_degrade_nothing() {
        let mut scene = Scene::of(3, 3, 2).await;
        (scene.node(1).state_reloads, scene.node(1).dropped_log_lines) = (1, 40);
        scene.check(Health::Healthy, ALL, "n1 has reloaded its state");
        scene.check(Health::Healthy, ALL, "n1 has dropped 40 log lines");
        scene.exports("weir_state_reloads_total 1");
        scene.exports("weir_dropped_log_lines_total 40");
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "slow"]
    async fn a_node_that_has_just_started_waits_for_the_leader() {
        let cluster = Cluster::of(3, 3, 2);
        cluster.consensus.set_quorum(false);
        let heartbeat = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            cluster.consensus.set_quorum(true);
        };
        let (status, ()) = tokio::join!(cluster.admin.status(), heartbeat);
        assert_eq!(status.health(), Health::Healthy);
    }
}
