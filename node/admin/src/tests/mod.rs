//! Protects: no operator's command loses the last copy of a blob unnoticed, and
//! every rejection has the right code and says what to do.

use std::{
    collections::BTreeMap,
    ops::Deref,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use futures::TryStreamExt;
use tonic::{Code, Status};
use weir_archive::{Archive, ArchiveParts};
use weir_auth::access::Access;
use weir_cache::{
    read_through::Transfers, removals::RemovalLog, result_finder::ResultFinder,
    settings::ClusterSettings,
};
use weir_core::{
    ClusterId, Epoch, NodeId,
    clock::unix_now,
    report::{Report, VolumeState},
};
use weir_listener::{
    config::ApiConfig,
    listen::admission::Limits,
    readiness::Readiness,
    spool::Spool,
    telemetry::{activity::Activity, metrics::Metrics},
};
use weir_metadata::{
    ClusterVersion, Command, Member, MemberStatus, Settings,
    consensus::Consensus,
    placement::degraded::Degraded,
    testing::{MemoryConsensus, init_cluster},
};
use weir_monitor::{degraded, member_reports::MemberReports, tracker::Tracker};
use weir_proto::cluster::{
    JoinRequest, PlanRequest, RefFilter, RefRow, RelabelRequest, RemoveRequest,
};
use weir_replication::{
    chunking::{Chunked, purge::ChunkPurger},
    retention::RetentionAdmin,
    testing::{Faults, TestCluster},
};

use crate::{
    Admin, AdminParts,
    guard::{Consent, Guard},
    joining::{JoinSecret, token_name},
};

mod access_rules;
mod apply;
mod browsing;
mod build_reserve;
mod caveats;
mod client_pins;
mod figures;
mod history;
mod pins;
mod purges;
mod refs;
mod results;
mod rights;
mod savings;
mod true_status;
mod upgrade;
mod upstreams;

/// A test cluster with the nodes n1, n2, …, each in its own zone. Requests go to n1.
pub(crate) struct Cluster {
    pub(crate) admin: Arc<Admin>,
    nodes: TestCluster,
    blobs: Arc<Chunked>,
    report: Arc<Mutex<Report>>,
}

impl Deref for Cluster {
    type Target = TestCluster;

    fn deref(&self) -> &TestCluster {
        &self.nodes
    }
}

/// Returns the guard of an operator on the node's own machine who confirms every change.
fn confirmed() -> Guard {
    Guard {
        operator: rights::anybody("127.0.0.1:1", Access::default()),
        consent: Consent::Confirmed,
    }
}

impl Cluster {
    pub(crate) fn of(count: u64, replicas: u32, write_quorum: u32) -> Self {
        let settings = Settings {
            replicas,
            write_quorum,
            ..Settings::default()
        };
        let members = (1..=count).map(|id| (NodeId(id), member(id)));
        let consensus = MemoryConsensus::founded(settings, members.collect()).unwrap();
        Self::on(consensus, count)
    }

    fn on(consensus: MemoryConsensus, count: u64) -> Self {
        let nodes = TestCluster::on(consensus, count);
        let consensus = Arc::clone(&nodes.consensus);
        let node = nodes.node(NodeId(1));
        let blobs = Arc::new(node.blobs);
        let view = node.view;
        let report = Arc::new(Mutex::new(Report::default()));
        let reporting = Arc::clone(&report);
        let results = ResultFinder {
            cache: node.action_cache,
            store: blobs.clone(),
            settings: ClusterSettings::new(&*consensus),
            consensus: Arc::clone(&consensus) as _,
        };
        let config = ApiConfig::default();
        let archive = Archive::new(ArchiveParts {
            me: NodeId(1),
            consensus: consensus.clone(),
            blobs: blobs.clone(),
            spool: Spool::default(),
            memory_bytes: config.memory_bytes,
        });
        let settings = results.settings.clone();
        let limits = Limits::new(&config);
        let transfers = Transfers::new(blobs.clone(), settings, limits, Spool::default(), &config);
        let admin = Admin::start(AdminParts {
            archive,
            transfers,
            client_refs: None,
            chunks: ChunkPurger::new(node.replicated),
            retention: RetentionAdmin::new(blobs.clone(), consensus.state()),
            results,
            upstreams: weir_upstream::UpstreamClients::new(consensus.state()),
            removal_log: RemovalLog::open(std::env::temp_dir().join("no weir")).0,
            me: NodeId(1),
            cluster: ClusterId(1),
            readiness: Readiness::new(view.clone(), consensus.clone()),
            view,
            consensus: Arc::clone(&consensus) as _,
            peers: Arc::new(nodes.peers.clone()),
            report: Arc::new(move || reporting.lock().unwrap().clone()),
            scrub: Arc::new(|| {}),
            history_folder: Arc::new(weir_core::testing::SimDisk::new()),
            metrics: Metrics {
                activity: Activity::new(Some(Arc::default())),
                ..Metrics::default()
            },
            ca: weir_auth::tls::NodeCa::unwritable(consensus.clone()),
        });
        Self {
            admin,
            nodes,
            blobs,
            report,
        }
    }

    /// Lists refs as an operator on the node's own machine.
    async fn rows(&self, filter: RefFilter) -> Result<Vec<RefRow>, Status> {
        let operator = rights::anybody("127.0.0.1:1", Access::default());
        self.admin
            .refs
            .list(filter, operator)
            .await?
            .try_collect()
            .await
    }

    async fn remove_refs(&self, filter: RefFilter) -> Result<Vec<RefRow>, Status> {
        let rows = self
            .admin
            .refs
            .remove(filter, "a test".into(), Consent::Confirmed)
            .await?;
        rows.try_collect().await
    }

    fn down(&self, id: u64) {
        self.nodes.down(NodeId(id));
    }

    async fn hand_off(&self, ids: &[u64], epoch: u64) {
        for id in ids {
            let id = NodeId(*id);
            let epoch = Epoch(epoch);
            let done = self.consensus.propose(Command::HandedOff { id, epoch });
            done.await.unwrap();
        }
    }

    async fn remove(&self, node: &str, dead: bool, force_lose: bool) -> Result<String, Status> {
        let node = node.into();
        let request = RemoveRequest {
            node,
            dead,
            force_lose,
        };
        self.admin.members.remove(&request).await
    }

    /// Joins a node to the cluster, with a new join token.
    async fn join(&self, request: JoinRequest) -> Result<(), Status> {
        let token = JoinSecret::mint().token(1, unix_now(), Duration::from_secs(60));
        let name = token_name(&token.key);
        let now = unix_now();
        let create = Command::CreateJoinToken { name, token, now };
        self.consensus.propose(create).await.unwrap();
        let request = JoinRequest {
            oldest_version: 1,
            newest_version: ClusterVersion::NEWEST.0,
            token: name,
            ..request
        };
        self.admin.members.join(request).await.map(drop)
    }

    async fn weaker(&self) -> Vec<String> {
        self.admin.status().await.weaker
    }
}

fn member(id: u64) -> Member {
    Member {
        name: format!("n{id}"),
        zone: format!("zone-{id}"),
        host: format!("host-{id}"),
        weight: 1,
        peer_address: format!("127.0.0.1:{id}"),
        client_address: String::new(),
        admin_address: String::new(),
        status: MemberStatus::Active,
        boot: 0,
    }
}

#[track_caller]
fn assert_rejected<T: std::fmt::Debug>(outcome: Result<T, Status>, code: Code, advice: &str) {
    let status = outcome.expect_err(advice);
    assert_eq!(status.code(), code, "{status}");
    assert!(status.message().contains(advice), "{status}");
}

const NOT_NOW: Code = Code::FailedPrecondition;

#[tokio::test]
async fn a_removed_node_is_named_while_it_counts_as_a_voter() {
    let cluster = Cluster::of(3, 3, 2);
    let mut reports = MemberReports::collect(&cluster.admin.monitor.poller).await;
    let is_named = |reports: &MemberReports| {
        let weaker = degraded::promises(reports);
        weaker.iter().any(|entry| entry.key == "voters")
    };
    reports.roles.voters = [1, 2, 9].map(NodeId).to_vec();
    assert!(is_named(&reports));
    reports.roles.voters = [1, 2, 3].map(NodeId).to_vec();
    assert!(!is_named(&reports));
}

#[tokio::test]
async fn a_member_leaves_only_when_nothing_can_be_lost_with_it() {
    let cluster = Cluster::of(4, 3, 2);
    let drain = "weir node drain n1 --wait";
    assert_rejected(cluster.remove("n1", false, false).await, NOT_NOW, drain);
    cluster.admin.members.drain("n1", false).await.unwrap();
    let again = cluster.admin.members.drain("n1", false).await.unwrap();
    assert!(again.contains("already"), "{again}");
    let unmoved = "still serves epoch 1";
    assert_rejected(cluster.remove("n1", false, false).await, NOT_NOW, unmoved);
    cluster.hand_off(&[2, 3, 4], 2).await;
    assert_eq!(cluster.state().epochs.len(), 1);
    let unsure = "has not compared";
    assert_rejected(cluster.remove("n1", false, false).await, NOT_NOW, unsure);
    {
        let mut report = cluster.report.lock().unwrap();
        report.repair.settled = true;
        report.repair.surplus_blobs = 3;
        report.repair.surplus_bytes = 2048;
    }
    let numbers = "3 blobs (2.0 KiB) are not confirmed elsewhere";
    assert_rejected(cluster.remove("n1", false, false).await, NOT_NOW, numbers);
    assert_rejected(cluster.remove("n1", false, false).await, NOT_NOW, drain);
    cluster.report.lock().unwrap().repair.surplus_blobs = 0;
    cluster.remove("n1", false, false).await.unwrap();
    assert!(cluster.state().removed.contains(&NodeId(1)));
    let gone = "no member is named \"n1\"; there are n2, n3, n4";
    assert_rejected(
        cluster.remove("n1", false, false).await,
        Code::NotFound,
        gone,
    );
    let by_id = cluster.remove("0000000000000001", false, false).await;
    assert_rejected(by_id, Code::NotFound, "was removed already");
}

#[tokio::test]
async fn who_says_that_blobs_may_be_lost_is_obeyed() {
    let cluster = Cluster::of(3, 3, 2);
    cluster.remove("n2", false, true).await.unwrap();
    assert!(!cluster.state().members.contains_key(&NodeId(2)));
}

#[tokio::test(start_paused = true)]
async fn a_dead_member_is_removed_unless_it_had_the_last_copies() {
    let cluster = Cluster::of(3, 2, 1);
    let alive = "n3 is running; drain it";
    assert_rejected(cluster.remove("n3", true, false).await, NOT_NOW, alive);
    cluster.down(3);
    let dead = "weir node remove --dead n3";
    assert_rejected(cluster.remove("n3", false, false).await, NOT_NOW, dead);
    // With two of three gone, some slots have no owner left.
    cluster.down(2);
    let lost = "slots would lose their last copies";
    assert_rejected(cluster.remove("n3", true, false).await, NOT_NOW, lost);
    assert_eq!(cluster.state().members.len(), 3);
    cluster.peers.set(NodeId(2), Faults::default());
    cluster.remove("n3", true, false).await.unwrap();
    cluster.down(2);
    cluster.remove("n2", true, true).await.unwrap();
    assert_eq!(cluster.state().members.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn copies_on_a_failed_volume_do_not_make_a_removal_safe() {
    let cluster = Cluster::of(3, 2, 1);
    cluster
        .report
        .lock()
        .unwrap()
        .volume
        .set_state(VolumeState::Fenced);
    cluster.down(3);
    let lost = "slots would lose their last copies";
    assert_rejected(cluster.remove("n3", true, false).await, NOT_NOW, lost);
}

#[tokio::test(start_paused = true)]
async fn a_node_takes_the_place_of_a_dead_one_and_never_of_a_living_one() {
    let cluster = Cluster::of(3, 3, 2);
    let id = NodeId(4);
    let request = || JoinRequest {
        oldest_version: 1,
        newest_version: ClusterVersion::NEWEST.0,
        node_id: id.0,
        name: "n3".into(),
        zone: "z".into(),
        host: "h".into(),
        peer_address: "127.0.0.1:9".into(),
        weight: 1,
        ..JoinRequest::default()
    };
    let taken = "the name \"n3\" is taken by a node that is running";
    let join = cluster.join(request()).await;
    assert_rejected(join, Code::AlreadyExists, taken);
    cluster.down(3);
    cluster.join(request()).await.unwrap();
    // The node repeats its request, as if the response had been lost.
    cluster.join(request()).await.unwrap();
    let state = cluster.state();
    assert!(state.removed.contains(&NodeId(3)));
    assert_eq!(state.members[&id].name, "n3");
    assert_eq!(state.members[&id].status, MemberStatus::Joining);
    // A dead node is not replaced if it may have the only copies.
    let alone = Cluster::of(2, 1, 1);
    alone.down(2);
    let request = JoinRequest {
        oldest_version: 1,
        newest_version: ClusterVersion::NEWEST.0,
        name: "n2".into(),
        ..request()
    };
    let join = alone.join(request).await;
    assert_rejected(join, NOT_NOW, "weir node remove --dead n2 --force-lose");
}

#[tokio::test(start_paused = true)]
async fn a_cluster_that_is_not_founded_is_waited_for() {
    let cluster = Cluster::on(MemoryConsensus::empty(NodeId(1)), 1);
    let create = cluster.admin.members.create_join_token(1, 60).await;
    assert_rejected(create, Code::Unavailable, "being initialized");
    let founding = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let cluster_id = ClusterId(1);
        let settings = Settings::default();
        let found = init_cluster(cluster_id, settings);
        cluster.consensus.propose(found).await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        let id = NodeId(1);
        let member = member(1);
        let add = Command::AddMember { id, member };
        cluster.consensus.propose(add).await.unwrap();
    };
    let (created, ()) = tokio::join!(cluster.admin.members.create_join_token(1, 60), founding);
    // Without an address, nobody could join with it.
    assert!(created.unwrap().ends_with("@127.0.0.1:1"));
}

#[tokio::test]
async fn too_few_owners_are_not_drained_further() {
    let cluster = Cluster::of(3, 3, 2);
    let said = cluster.admin.members.drain("n3", false).await.unwrap();
    assert!(
        said.contains("each blob needs 3 copies, but the remaining nodes can hold only 2"),
        "{said}"
    );
    let rejection = cluster.admin.members.drain("n2", false).await;
    assert_rejected(rejection, NOT_NOW, "weir settings set write_quorum");
    cluster.admin.members.drain("n3", true).await.unwrap();
    let state = cluster.state();
    assert_eq!(state.members[&NodeId(3)].status, MemberStatus::Joining);
}

#[tokio::test]
async fn settings_and_labels_change_in_one_step_or_not_at_all() {
    let cluster = Cluster::of(3, 3, 2);
    let pairs = |pairs: &[&str]| pairs.iter().map(ToString::to_string).collect::<Vec<_>>();
    for (wrong, advice) in [
        (pairs(&["lease=1h", "zonk=1"]), "expected one of replicas"),
        (pairs(&["lease"]), "expected name=value"),
        (pairs(&["write_quorum=4"]), "expected 1 to replicas (3)"),
        (pairs(&[]), "specify what to change"),
    ] {
        let outcome = cluster
            .admin
            .configuration
            .change_settings(&wrong, &confirmed())
            .await;
        assert_rejected(outcome, Code::InvalidArgument, advice);
    }
    assert_eq!(cluster.state().settings.lease_seconds, 10_800);
    let both = pairs(&["lease=1h", "replicas=2"]);
    let said = cluster
        .admin
        .configuration
        .change_settings(&both, &confirmed())
        .await
        .unwrap();
    assert!(
        said.starts_with("replicas: 3 -> 2, lease: 3h -> 1h"),
        "{said}"
    );
    assert!(said.contains("up to 3h 45m to gain space"), "{said}");
    assert_eq!(cluster.state().settings.lease_seconds, 3_600);
    let labels = |weight| RelabelRequest {
        node: "n2".into(),
        weight,
        ..RelabelRequest::default()
    };
    let nothing = cluster.admin.members.relabel(labels(None)).await;
    assert_rejected(nothing, Code::InvalidArgument, "--zone, --host or --weight");
    for weight in [0, 65] {
        let absurd = cluster.admin.members.relabel(labels(Some(weight))).await;
        assert_rejected(absurd, Code::InvalidArgument, "from 1 to 64");
    }
    cluster
        .admin
        .members
        .relabel(labels(Some(2)))
        .await
        .unwrap();
    let row = &cluster.state().members[&NodeId(2)];
    assert_eq!((row.weight, &*row.zone), (2, "zone-2"));
}

#[tokio::test]
async fn a_label_with_which_the_node_would_not_start_is_refused() {
    let cluster = Cluster::of(3, 3, 2);
    let before = cluster.state();
    for (zone, host, advice) in [
        (Some("building b"), None, "zone \"building b\": expected"),
        (Some("west"), Some("eu/1"), "host \"eu/1\": expected"),
    ] {
        let request = RelabelRequest {
            node: "n2".into(),
            zone: zone.map(String::from),
            host: host.map(String::from),
            weight: None,
        };
        let outcome = cluster.admin.members.relabel(request).await;
        assert_rejected(outcome, Code::InvalidArgument, advice);
    }
    assert_eq!(cluster.state(), before);
}

#[tokio::test(start_paused = true)]
async fn without_a_quorum_changes_wait_and_looking_goes_on() {
    let cluster = Cluster::of(3, 3, 2);
    cluster.consensus.set_quorum(false);
    let drain = cluster.admin.members.drain("n2", false).await;
    assert_rejected(drain, Code::Unavailable, "try again");
    for (up_seconds, said) in [(0, "has just started"), (60, "no leader is known")] {
        cluster.report.lock().unwrap().up_seconds = up_seconds;
        let weaker = cluster.weaker().await;
        assert!(weaker[0].contains(said), "{weaker:?}");
    }
}

#[tokio::test]
async fn a_plan_is_about_one_change_and_changes_nothing() {
    let cluster = Cluster::of(3, 3, 2);
    cluster.report.lock().unwrap().bytes = 16_384 << 10;
    let before = cluster.state();
    let join = PlanRequest {
        add_zone: "zone-4".into(),
        ..PlanRequest::default()
    };
    let plan = cluster.admin.members.plan(&join).await.unwrap();
    assert!(plan.moved > 10_000 && plan.moved * 10 < plan.ideal * 12);
    assert_eq!((plan.nodes.len(), plan.zones.len()), (4, 4));
    // n1 is full. The estimate is based on its report, which states no capacity.
    assert!(plan.moved_bytes > 0, "{plan:?}");
    assert!(plan.notes.iter().any(|note| note.contains("n1 would hold")));
    let heavy = PlanRequest {
        add_weight: 65,
        ..join.clone()
    };
    let outcome = cluster.admin.members.plan(&heavy).await;
    assert_rejected(outcome, Code::InvalidArgument, "from 1 to 64");
    let both = PlanRequest {
        drain: "n1".into(),
        ..join
    };
    let outcome = cluster.admin.members.plan(&both).await;
    assert_rejected(outcome, Code::InvalidArgument, "one change at a time");
    let now = cluster
        .admin
        .members
        .plan(&PlanRequest::default())
        .await
        .unwrap();
    assert_eq!((now.moved, now.from_epoch), (0, 1));
    assert_eq!(cluster.state(), before);
}

#[tokio::test(start_paused = true)]
async fn a_member_that_is_down_or_out_of_use_is_weaker_and_under_replicated() {
    let cluster = Cluster::of(4, 3, 2);
    assert_eq!(cluster.weaker().await, Vec::<String>::new());
    {
        let mut report = cluster.report.lock().unwrap();
        report.volume.set_state(VolumeState::Fenced);
        report.volume.why = "cannot write: bad disk".into();
    }
    let status = cluster.admin.status().await;
    let fenced = status.nodes[0].slots;
    assert_eq!(status.under_replicated, fenced);
    assert!(status.weaker[0].contains("the volume of n1 is not in use: cannot write"));
    assert!(status.promises[0].until.contains("n1 is restarted"));
    cluster.down(2);
    let status = cluster.admin.status().await;
    assert!(status.under_replicated > fenced);
    assert!(
        status.weaker[0].contains("n2 is down"),
        "{:?}",
        status.weaker
    );
    assert_eq!(status.promises[0].until, "n2 responds or is removed");
    assert_eq!(status.promises[0].promise_names, ["fault tolerance"]);
    assert!(status.weaker[0].ends_with("(P2 fault tolerance)"));
    assert_eq!(status.nodes[1].status, "active");
}

#[tokio::test]
async fn what_is_left_to_move_says_how_long_it_takes() {
    let cluster = Cluster::of(4, 3, 2);
    {
        let repair = &mut cluster.report.lock().unwrap().repair;
        repair.lacking_blobs = 7;
        repair.lacking_bytes = 3 << 30;
        repair.bytes_per_second = 100 << 20;
    }
    cluster.admin.members.drain("n4", false).await.unwrap();
    let status = cluster.admin.status().await;
    assert_eq!(status.eta_seconds, Some(31));
    assert_eq!(status.epochs[0].waiting, ["n1", "n2", "n3"]);
    let [moving, lacking] = &status.promises[..] else {
        panic!("{:?}", status.promises);
    };
    assert_eq!(
        moving.until,
        "blobs have moved: 3.0 GiB left, about 31s (not done: n1, n2, n3)"
    );
    assert_eq!(lacking.what, "n1 is missing 7 blobs that it owns");
    assert_eq!(
        lacking.until,
        "it has fetched them: 3.0 GiB left, about 30s at 100.0 MiB/s"
    );
}

#[tokio::test]
async fn zones_that_take_no_new_blobs_are_named() {
    let cluster = Cluster::of(3, 3, 2);
    let told = "new blobs are in 1 instead of 2 zones: no node in zone-2, zone-3 accepts them";
    cluster.down(3);
    let weaker = cluster.weaker().await.join("\n");
    assert!(!weaker.contains("new blobs"), "two are left: {weaker}");
    cluster.down(2);
    let weaker = cluster.weaker().await.join("\n");
    assert!(weaker.contains(told), "{weaker}");
    cluster
        .report
        .lock()
        .unwrap()
        .volume
        .set_state(VolumeState::Refusing);
    let weaker = cluster.weaker().await.join("\n");
    assert!(weaker.contains("n1 rejects uploads"), "{weaker}");
}

#[test]
fn since_when_is_known_as_long_as_it_is_seen() {
    let entry = |what: &str| vec![Degraded::new("down:3", "P2", what, "it responds")];
    let tracker = Tracker::default();
    let start = Instant::now();
    let at = |seconds| start + Duration::from_secs(seconds);
    let since = |seconds, weaker: &[Degraded]| tracker.since(at(seconds), weaker)[0].since_seconds;
    tracker.record(at(0), &entry("7 slots"));
    tracker.record(at(5), &entry("9 slots"));
    assert_eq!(since(6, &entry("9 slots")), 6);
    tracker.record(at(10), &[]);
    tracker.record(at(15), &entry("9 slots"));
    assert_eq!(since(16, &entry("9 slots")), 1);
    // A degradation that was not recorded yet counts as starting now.
    let other = [Degraded::new("leader", "P3", "no leader", "one is there")];
    assert_eq!(since(20, &other), 0);
}

#[tokio::test]
async fn a_node_that_has_not_started_yet_makes_nothing_weaker() {
    let cluster = Cluster::of(3, 3, 2);
    let id = NodeId(9);
    let member = member(9);
    let joins = cluster.consensus.propose(Command::AddMember { id, member });
    joins.await.unwrap();
    let reports = MemberReports::collect(&cluster.admin.monitor.poller).await;
    assert!(!reports.is_up(id));
    assert_eq!(degraded::promises(&reports), []);
}
