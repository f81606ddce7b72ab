//! Checks that what `weir plan` and "safe to stop" predict is what happens, for any replication
//! settings and zones.
//!
//! A cluster begins with random settings, and changes them once under faults. It then changes them to
//! those of the case, and loses a node while blobs move. Finally it loses each zone, and one node of
//! each zone, in turn.

use std::{collections::BTreeSet, time::Duration};

use rand::{RngExt, seq::IndexedRandom};
use tokio::time::sleep;
use weir_core::{
    Digest, Error, NodeId, blob::put_bytes, entropy, testing::sample, types::ids::SLOTS,
};
use weir_metadata::{
    Command, Settings,
    consensus::Consensus,
    placement::{
        failure_impact::{FailureImpact, impact_by_node, impact_by_zone, serves_records},
        preview::{Change, Preview, preview},
    },
};

use super::{
    Outcome, clients,
    cluster::{self, Cluster},
    faults, results, simulate,
};

/// The zone of each node: one to three zones, of equal and of unequal size.
const LAYOUTS: [&[usize]; 7] = [
    &[0, 0, 0],
    &[0, 0, 0, 0, 0],
    &[0, 1, 0, 1],
    &[0, 1, 0, 0],
    &[0, 1, 2],
    &[0, 1, 2, 0, 1, 2],
    &[0, 1, 2, 0, 0],
];
const MAX_REPLICAS: u32 = 5;
/// Number of calls of each kind after a loss. If half of the slots fail, one of as many calls does.
const CALLS: u64 = 32;
/// Time in which the remaining nodes elect a leader.
const ELECTION: Duration = Duration::from_secs(8);

#[derive(Clone, Copy, Debug)]
pub(super) struct Case {
    pub(super) replicas: u32,
    pub(super) write_quorum: u32,
    pub(super) zones: &'static [usize],
}

impl Case {
    pub(super) fn all() -> Vec<Self> {
        let settings = (1..=MAX_REPLICAS).flat_map(|r| (1..=r).map(move |w| (r, w)));
        let cases = settings.flat_map(|(replicas, write_quorum)| {
            LAYOUTS.map(|zones| Self {
                replicas,
                write_quorum,
                zones,
            })
        });
        cases.collect()
    }
}

pub(super) fn run(seed: u64, case: Case) -> Outcome {
    simulate(seed, |cluster| async move {
        let cluster = cluster.with_zones(case.zones);
        let first = drawn(&Settings::default());
        cluster.begin_with(case.zones.len(), first).await;
        change_under_faults(&cluster).await;

        let settings = Settings {
            replicas: case.replicas,
            write_quorum: case.write_quorum,
            ..cluster.state().settings.clone()
        };
        let change = Change::Settle(settings.clone());
        let plan = preview(&cluster.state(), &change, &[].into()).expect("valid settings");
        change_to(&cluster, settings).await;
        lose_a_node_in_the_handoff(&cluster).await;
        for zone in case.zones.iter().collect::<BTreeSet<_>>() {
            let nodes = (0..case.zones.len()).filter(|number| case.zones[*number] == *zone);
            let nodes: Vec<_> = nodes.collect();
            if nodes.len() < case.zones.len() {
                lose(&cluster, &plan, &nodes).await;
            }
            if nodes.len() > 1 {
                let node = *nodes.choose(&mut entropy::rng()).expect("several nodes");
                lose(&cluster, &plan, &[node]).await;
            }
        }
        cluster.read_all().await;
    })
}

/// Returns `settings` with a random R and W.
fn drawn(settings: &Settings) -> Settings {
    let replicas = entropy::rng().random_range(1..=MAX_REPLICAS);
    Settings {
        replicas,
        write_quorum: entropy::rng().random_range(1..=replicas),
        ..settings.clone()
    }
}

async fn change_to(cluster: &Cluster, settings: Settings) {
    let replicas = settings.replicas;
    let quorum = settings.write_quorum;
    let recorder = cluster.recorder();
    recorder.trace(format_args!("R becomes {replicas}, and W {quorum}"));
    let replaces = None;
    let change = Command::ChangeSettings { settings, replaces };
    cluster.agree(change).await;
}

async fn change_under_faults(cluster: &Cluster) {
    let settings = drawn(&cluster.state().settings);
    let clients = clients::start(cluster);
    let changing = async {
        cluster::pause(1_000..4_000).await;
        change_to(cluster, settings).await;
    };
    let failing = async {
        faults::run(cluster, Duration::from_secs(6)).await;
        cluster.heal().await;
    };
    tokio::join!(biased; changing, failing);
    clients.stop().await;
    cluster.converge().await;
}

/// Stops a node, which keeps the older epoch alive. Records must be served exactly if "safe to stop"
/// expects that.
async fn lose_a_node_in_the_handoff(cluster: &Cluster) {
    let (lost, _) = cluster.any().expect("a running node");
    cluster.end(lost, false);
    sleep(ELECTION).await;
    let (_, process) = cluster.any().expect("another node");
    let others = ids(cluster, &cluster.running());
    if serves_records(&process.gateway.view(), &others, &others) {
        let recorder = cluster.recorder();
        let updates = errors(0..CALLS, |key| results::update(recorder, &process, key)).await;
        expect(cluster, "updates in a handoff", 0, &updates);
    }
    cluster.heal().await;
    cluster.converge().await;
}

/// Stops one node or all nodes of a zone, and compares the effects with the plan.
async fn lose(cluster: &Cluster, plan: &Preview, lost: &[usize]) {
    let impact = predicted(cluster, plan, lost);
    let recorder = cluster.recorder();
    recorder.trace(format_args!("{lost:?} are lost: {impact:?}"));
    lost.iter().for_each(|number| cluster.end(*number, false));
    sleep(ELECTION).await;
    let (_, process) = cluster.any().expect("a remaining node");
    let check = |what: &str, slots: u64, errors: Vec<Option<Error>>| {
        expect(cluster, &format!("{what} without {lost:?}"), slots, &errors);
    };
    let all_if = |stops: bool| if stops { SLOTS as u64 } else { 0 };

    let blobs = recorder.record().blobs.clone();
    let reads = errors(blobs, |digest| cluster::read_blob(&process, digest)).await;
    check("downloads", impact.slots_lost, reads);
    let upload = async |_| {
        let digest = put_bytes(&*process.blobs, sample(entropy::random(), 100)).await?;
        recorder.record().blobs.push(digest);
        Ok(())
    };
    let uploads = errors(0..CALLS, upload).await;
    check("uploads", all_if(impact.uploads_stop), uploads);
    let push = |_| clients::point(recorder, &process, Digest::of(b""));
    let pushes = errors(0..1, push).await;
    check("pushes", all_if(impact.majority_lost), pushes);
    let barriers = errors(0..1, |_| process.consensus.barrier()).await;
    check("reads of refs", all_if(impact.majority_lost), barriers);
    let lookups = errors(0..CALLS, |key| results::look_up(recorder, &process, key)).await;
    check("lookups", impact.slots_without_lookups, lookups);
    let updates = errors(0..CALLS, |key| results::update(recorder, &process, key)).await;
    check("updates", impact.slots_without_updates, updates);

    // The requirement itself, independently of the computation of the plan.
    if 2 * lost.len() < plan.placement.width() && impact.slots_without_lookups > 0 {
        recorder.violation(format!("lookups depend on the minority {lost:?}"));
    }
    cluster.heal().await;
    cluster.converge().await;
}

/// Returns the impact that the plan predicts. The voters may have changed in an earlier outage.
fn predicted(cluster: &Cluster, plan: &Preview, lost: &[usize]) -> FailureImpact {
    let (_, process) = cluster.any().expect("a running node");
    let voters = process.consensus.roles().voters.iter().copied().collect();
    let state = &plan.state;
    let placement = &plan.placement;
    let first = &cluster.nodes()[&lost[0]].identity;
    match lost {
        [_] => impact_by_node(state, placement, &voters)[&first.id].clone(),
        _ => impact_by_zone(state, placement, &voters)[&first.member.zone].clone(),
    }
}

fn ids(cluster: &Cluster, numbers: &[usize]) -> BTreeSet<NodeId> {
    let nodes = cluster.nodes();
    numbers
        .iter()
        .map(|number| nodes[number].identity.id)
        .collect()
}

/// Makes one call for each item, and returns the error of each, if any.
async fn errors<I, T, F: Future<Output = Result<T, Error>>>(
    items: impl IntoIterator<Item = I>,
    call: impl Fn(I) -> F,
) -> Vec<Option<Error>> {
    let mut errors = Vec::new();
    for item in items {
        errors.push(call(item).await.err());
    }
    errors
}

/// Reports a violation unless the failed calls fit the prediction that those for `slots` fail.
fn expect(cluster: &Cluster, what: &str, slots: u64, errors: &[Option<Error>]) {
    let failed = errors.iter().flatten().count();
    let calls = errors.len();
    let fits = match slots as usize {
        0 => failed == 0,
        SLOTS => failed == calls,
        slots => failed > 0 || 2 * slots < SLOTS || calls < CALLS as usize,
    };
    if !fits {
        let first = errors.iter().flatten().next();
        cluster.recorder().violation(format!(
            "{failed} of {calls} {what} fail, but {slots} slots were to fail: {first:?}"
        ));
    }
}
