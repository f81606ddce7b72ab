//! Raises a cluster of an earlier version to [`ClusterVersion::PREVIOUS`].
//!
//! Nodes stop at different positions of the log, and the effect of a command depends on the version.
//! If each node converted its own state, they would diverge. So the migration is one more entry in
//! the log:
//!
//! 1. The node reads its state, and asks the other members which release they run. It changes no
//!    file until a majority of the voters can go on, and no member that responds cannot.
//! 2. It runs Raft and nothing else, and proposes the new version.
//! 3. It stops Raft once it has applied that entry, whoever proposed it.
//!
//! A member that was down takes the same steps later, and so catches up by the log or a snapshot.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
    time::Duration,
};

use futures::future::join_all;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};
use tracing::{debug, info, warn};
use weir_core::{NodeId, disk::RealDisk, types::units::display::names_text};
use weir_metadata::{ClusterState, ClusterVersion, Command, consensus::Consensus};
use weir_raft::{
    DeferredConsensus, StateCache,
    recovery::{NodeFiles, Salvage},
};
use weir_replication::peer::{Peers, client::GrpcPeers, identity::RemovalNotice};

use super::ports;
use crate::{
    assemble::{RaftLifecycle, RaftParts, RaftStorage, peer_port},
    config::Config,
    data_dir::{DataDir, RAFT},
    telemetry,
};

const TARGET: ClusterVersion = ClusterVersion::PREVIOUS;

const RETRY_PAUSE: Duration = Duration::from_millis(250);
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval at which the log repeats what the node waits for.
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);

/// The cluster as this node's files describe it.
struct OldCluster {
    state: Arc<ClusterState>,
    voters: BTreeSet<NodeId>,
}

/// What a member that responds has reported.
struct Release {
    name: String,
    newest_version: ClusterVersion,
    cluster_version: ClusterVersion,
}

/// Returns once this node's cluster has at least the version [`TARGET`].
pub(super) async fn migrate(config: &Config) -> anyhow::Result<()> {
    let data = DataDir::open(&config.node.data)?;
    let me = data.identity().node;
    let disk = RealDisk::new(data.path().join(RAFT));
    let consensus = DeferredConsensus::new(me, StateCache::load(&disk)?);
    let cached = consensus.state().borrow().version;
    let Some(old) = OldCluster::read(&data, disk, cached)? else {
        return Ok(());
    };
    info!(from = %old.state.version, to = %TARGET, "migrating the cluster version");
    let tls = peer_port::tls(config, &data, consensus.state())?;
    let dial = tls.dial_within(&config.api.window_budget());
    let _servers = ports::serve(config, &data, tls, &consensus).await?;

    let removal_notice = RemovalNotice::default();
    let (_members, members) = watch::channel(Arc::clone(&old.state));
    let peers = GrpcPeers::new(me, members, dial.clone()).listening(removal_notice.clone());
    // Raft finds out whether the node is really no member any more, and says what to do.
    tokio::select! {
        () = old.wait_for_members(me, &peers) => {}
        () = removal_notice.heard() => {}
        _ = removal_notice.successor() => {}
    }

    info!("enough nodes are upgraded; starting Raft");
    let parts = RaftParts {
        storage: RaftStorage::open(&data).await?.0,
        deferred: Arc::clone(&consensus),
        dial,
        removal_notice,
        // The history has the removals too.
        removed_refs: Arc::new(drop),
    };
    let raft = RaftLifecycle::start(config, &data, parts)?;
    let outcome = tokio::select! {
        barred = raft.run() => Err(barred),
        () = raise_version(&*consensus) => Ok(()),
    };
    if let Some(raft) = consensus.raft() {
        telemetry::set_raft_stopping(true);
        raft.shutdown_and_join().await;
        telemetry::set_raft_stopping(false);
    }
    outcome.inspect(|()| info!("the cluster version is migrated"))
}

async fn raise_version(consensus: &dyn Consensus) {
    while consensus.state().borrow().version < TARGET {
        let outcome = consensus
            .propose(Command::RaiseVersion { version: TARGET })
            .await;
        debug!(?outcome, "proposed the cluster version");
        // The pause also lets the other nodes learn of the commit before this one stops Raft.
        sleep(RETRY_PAUSE).await;
    }
}

impl OldCluster {
    /// Returns `None` unless the node belongs to a cluster that has to be migrated. `cached` is the
    /// version of the cached state, which is missing after format 1, or if it was damaged.
    fn read(
        data: &DataDir,
        disk: RealDisk,
        cached: ClusterVersion,
    ) -> anyhow::Result<Option<Self>> {
        if cached >= TARGET {
            return Ok(None);
        }
        let files = NodeFiles {
            cluster: data.identity().cluster,
            raft: Arc::new(disk),
            applied: &[],
            scratch: Path::new(""),
        };
        let Salvage {
            state, mut voters, ..
        } = match Salvage::read(&files) {
            // The node is new, or its normal start reports what is wrong with its files.
            Err(_) if cached == ClusterVersion::ANY => return Ok(None),
            read => read?,
        };
        if voters.is_empty() {
            voters.extend(state.members.keys());
        }
        // Unlike the cached state, the log may have a new version that is not committed.
        let is_old = cached != ClusterVersion::ANY || state.version < TARGET;
        Ok(is_old.then(|| Self {
            state: Arc::new(state),
            voters,
        }))
    }

    async fn wait_for_members(&self, me: NodeId, peers: &dyn Peers) {
        let mut warned: Option<(String, Instant)> = None;
        while let Some(obstacle) = self.obstacle(me, &self.releases(me, peers).await) {
            let is_known = |(text, at): &(String, Instant)| {
                *text == obstacle && at.elapsed() < REMINDER_INTERVAL
            };
            if !warned.as_ref().is_some_and(is_known) {
                warn!(
                    "this node serves nothing until its cluster is migrated, and {obstacle}. Upgrade and \
                     start all nodes, or start the earlier release here again. If a majority is lost, see \
                     `weir recover --help`"
                );
                warned = Some((obstacle, Instant::now()));
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns the releases of the other members that respond.
    async fn releases(&self, me: NodeId, peers: &dyn Peers) -> BTreeMap<NodeId, Release> {
        let others = self.state.members.keys().filter(|id| **id != me);
        let queries = others.map(async |id| {
            let report = timeout(REPORT_TIMEOUT, peers.report(*id))
                .await
                .ok()?
                .ok()?;
            let release = Release {
                name: report.version,
                newest_version: ClusterVersion(report.newest_version),
                cluster_version: ClusterVersion(report.cluster_version),
            };
            Some((*id, release))
        });
        join_all(queries).await.into_iter().flatten().collect()
    }

    /// Returns why the migration cannot begin yet.
    fn obstacle(&self, me: NodeId, releases: &BTreeMap<NodeId, Release>) -> Option<String> {
        if releases
            .values()
            .any(|release| release.cluster_version >= TARGET)
        {
            return None;
        }
        let name = |id: &NodeId| {
            self.state
                .members
                .get(id)
                .map_or_else(|| id.to_string(), |member| member.name.clone())
        };
        let older = releases
            .iter()
            .filter(|(_, release)| release.newest_version < TARGET);
        let older = Vec::from_iter(
            older.map(|(id, release)| format!("{} (weir {})", name(id), release.name)),
        );
        if !older.is_empty() {
            return Some(format!(
                "an earlier release still runs on {}",
                names_text(older)
            ));
        }
        let silent = self
            .voters
            .iter()
            .filter(|id| **id != me && !releases.contains_key(id));
        let silent = Vec::from_iter(silent.map(name));
        (2 * silent.len() >= self.voters.len().max(1))
            .then(|| format!("there is no response from {}", names_text(silent)))
    }
}

#[cfg(test)]
mod tests {
    use weir_metadata::testing::states::{node, state_of};

    use super::*;

    /// Returns the obstacle of node 1, when other nodes report these newest and current versions.
    fn obstacle(voters: &[u64], reports: &[(u64, u32, u32)]) -> Option<String> {
        let cluster = OldCluster {
            state: state_of(&["a", "b", "c", "d"], 3, 2),
            voters: voters.iter().copied().map(node).collect(),
        };
        let releases = reports.iter().map(|&(id, newest, current)| {
            let release = Release {
                name: "1.x".into(),
                newest_version: ClusterVersion(newest),
                cluster_version: ClusterVersion(current),
            };
            (node(id), release)
        });
        cluster.obstacle(node(1), &releases.collect())
    }

    #[test]
    fn the_migration_needs_a_majority_of_the_voters() {
        assert_eq!(obstacle(&[1], &[]), None);
        assert_eq!(obstacle(&[1, 2, 3], &[(2, 16, 14)]), None);
        assert_eq!(obstacle(&[1, 2, 3], &[(2, 15, 0)]), None);
        assert!(obstacle(&[1, 2], &[]).is_some());
        assert!(obstacle(&[1, 2, 3], &[(4, 16, 14)]).is_some());
        assert!(obstacle(&[2, 3, 4], &[(4, 16, 14)]).is_some());
    }

    #[test]
    fn a_running_member_of_an_earlier_release_delays_it() {
        let text = obstacle(&[1, 2, 3], &[(2, 16, 14), (3, 16, 14), (4, 14, 0)]);
        assert!(
            text.unwrap()
                .contains(&format!("node-{} (weir 1.x)", node(4)))
        );
    }

    #[test]
    fn one_migrated_member_is_enough_for_a_node_that_was_down() {
        assert_eq!(obstacle(&[1, 2, 3], &[(4, 16, 15)]), None);
    }
}
