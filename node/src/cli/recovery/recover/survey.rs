//! Finds out which members of the old cluster respond, and how recent their state is.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use anyhow::{bail, ensure};
use futures::future::join_all;
use tokio::sync::watch;
use weir_auth::tls::NodeTls;
use weir_core::{NodeId, types::units::display::names_text};
use weir_daemon::{config::Config, data_dir::DataDir};
use weir_metadata::ClusterState;
use weir_raft::{
    Located, Reply, locate,
    recovery::{LogEnd, Salvage},
};

use super::names;

pub(super) struct Survey {
    /// The other members that respond, each with its reported state if its release can report one.
    pub(super) nodes: BTreeMap<NodeId, Option<Located>>,
    /// Addresses of the nodes that have a leader, whether or not they are members.
    with_leader: Vec<String>,
}

impl Survey {
    /// Queries all addresses in the node table, and the seeds.
    pub(super) async fn take(
        config: &Config,
        data: &DataDir,
        state: &ClusterState,
    ) -> anyhow::Result<Self> {
        let ids = (data.identity().cluster, data.identity().node);
        let (_state, watched) = watch::channel(Arc::new(state.clone()));
        let dial = NodeTls::new(config.tls.peer, &data.ca()?, ids, watched)?.dial();
        let listed = state.members.values().map(|row| &row.peer_address);
        let addresses: BTreeSet<&String> = listed.chain(&config.node.seeds).collect();
        let calls = addresses.into_iter();
        let calls = calls.map(async |address| (address, locate(&dial, ids, None, address).await));
        let mut nodes = BTreeMap::new();
        let mut with_leader = Vec::new();
        for (address, reply) in join_all(calls).await {
            match reply {
                Reply::Located(located) => {
                    ensure!(
                        located.node != ids.1,
                        "this data directory is a copy of the node that runs at {address}"
                    );
                    with_leader.extend(located.has_leader.then(|| address.clone()));
                    nodes.insert(located.node, Some(located));
                }
                Reply::Unspecific => {
                    let mut members = state.members.iter();
                    if let Some((id, _)) = members.find(|(_, row)| row.peer_address == *address) {
                        nodes.entry(*id).or_insert(None);
                    }
                }
                Reply::Recovered(cluster) => bail!(
                    "the node at {address} has recovered the cluster already, as {cluster}. Run \
                     `weir join-token create` there, and `weir join --keep-blobs TOKEN` here"
                ),
                Reply::Silent => {}
            }
        }
        nodes.retain(|id, _| state.members.contains_key(id) && *id != ids.1);
        Ok(Self { nodes, with_leader })
    }

    /// Fails if the old cluster works, or would work with this node. `me` is `None` if this node
    /// may not vote.
    pub(super) fn check_majority_is_lost(
        &self,
        salvage: &Salvage,
        me: Option<NodeId>,
    ) -> anyhow::Result<()> {
        let me = me.filter(|_| salvage.damages.is_empty());
        let advice = match me {
            Some(_) => "Start this node: weir serve",
            None => {
                "Replace this node: run `weir node remove --dead NAME` on another one, choose an \
                 empty directory as node.data, and run `weir join`. Keep the old directory until \
                 `weir ref verify --pinned` passes"
            }
        };
        if let Some(address) = self.with_leader.first() {
            bail!("the cluster needs no recovery: the node at {address} has a leader. {advice}");
        }
        let can_vote = |id: &&NodeId| {
            let found = self.nodes.get(id);
            found.is_some_and(|found| found.as_ref().is_none_or(|located| located.is_intact))
        };
        let able: Vec<&NodeId> = salvage.voters.iter().filter(can_vote).collect();
        let own = usize::from(me.is_some_and(|me| salvage.voters.contains(&me)));
        ensure!(
            able.is_empty() || 2 * (able.len() + own) <= salvage.voters.len(),
            "the cluster needs no recovery: with {} it has a majority of voters. {advice}",
            names_text(names(&salvage.state, able.into_iter()))
        );
        Ok(())
    }

    /// Returns the survivor with the newest state, if its log ends after `end`.
    pub(super) fn newer_than(&self, end: LogEnd) -> Option<(NodeId, LogEnd)> {
        let ends = self.nodes.values().flatten();
        let newest = ends.max_by_key(|located| located.log_end)?;
        (newest.log_end > end).then_some((newest.node, newest.log_end))
    }
}
