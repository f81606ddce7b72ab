//! Entry of a started node into its cluster: check-in, founding, and announcement.

use std::{sync::Arc, time::Duration};

use tracing::{info, warn};
use weir_cluster::{
    Error, NodeId,
    raft::{Barred, Consensus, DeferredConsensus, RaftConsensus},
    state::{Command, Member, MemberStatus, Response},
};

use super::{Starting, raft_files};
use crate::{
    clock::unix_now,
    config::{Addresses, Config},
    data_dir::{Boots, Founding, Identity, Origin},
    joining::token_name,
};

/// Pause before a start is announced again, as when the cluster has no leader.
const ANNOUNCE_RETRY: Duration = Duration::from_secs(1);

/// Takes part until this node cannot or may not; returns the reason.
pub(super) async fn run(
    starting: Starting,
    early: Arc<DeferredConsensus>,
    identity: Identity,
    member: Member,
) -> anyhow::Error {
    let Starting { boots, raft } = starting;
    let consensus = match raft.await {
        Ok(Ok(consensus)) => consensus,
        Ok(Err(error)) => return raft_files::cannot_take_part(error, &identity.name),
        Err(error) => return error.into(),
    };
    early.started(Arc::clone(&consensus));
    let start = boots.start().clone();
    if let Err(barred) = consensus.check_in(&start).await {
        return barred.into();
    }
    let founding_and_announcing = async {
        if let Origin::Founder(founding) = identity.origin {
            while let Err(error) = found(&consensus, &founding, &member).await {
                info!(%error, "the cluster is not founded yet");
                tokio::time::sleep(ANNOUNCE_RETRY).await;
            }
        }
        announce(&consensus, identity.node, &member, boots).await
    };
    tokio::select! {
        error = founding_and_announcing => error,
        barred = consensus.expelled(&start) => barred.into(),
    }
}

/// Founds the cluster, with the access rules and the join token with which it begins. Changes
/// nothing if that was done at an earlier start.
async fn found(
    consensus: &RaftConsensus,
    founding: &Founding,
    member: &Member,
) -> Result<(), Error> {
    let Founding {
        settings,
        access,
        join_token,
    } = founding;
    consensus
        .init_cluster(settings.clone(), access.clone(), member.clone())
        .await?;
    let now = unix_now();
    let valid = join_token.iter().filter(|token| token.expires_at > now);
    for token in valid.cloned() {
        let name = token_name(&token.key);
        let create = Command::CreateJoinToken { name, token, now };
        consensus.propose(create).await?;
    }
    Ok(())
}

/// This node's row of the node table.
pub(super) fn member(config: &Config) -> Member {
    let node = &config.node;
    let Addresses {
        client,
        peer,
        admin,
    } = config.addresses();
    Member {
        name: node.name.clone(),
        zone: node.zone.clone(),
        host: node.host.clone(),
        weight: node.weight,
        peer_address: peer,
        client_address: client,
        admin_address: admin,
        status: MemberStatus::Joining,
        boot: 0,
    }
}

/// Announces this start and this node's addresses to the cluster. Returns only if
/// that is refused: the node may not take part.
async fn announce(
    consensus: &RaftConsensus,
    me: NodeId,
    member: &Member,
    mut boots: Boots,
) -> anyhow::Error {
    let command = Command::Announce {
        id: me,
        peer_address: member.peer_address.clone(),
        client_address: member.client_address.clone(),
        admin_address: member.admin_address.clone(),
        boot: boots.start().boot,
        known_boots: boots.start().known_boots.clone(),
    };
    // Not after a barrier: where the leader does not know this node's address
    // yet, nothing new is applied here before it has been told.
    let refusal = loop {
        match consensus.propose(command.clone()).await {
            Ok(Response::Done { .. }) => break None,
            Ok(Response::Refused { reason }) => break Some(reason),
            Err(error) => info!(%error, "the cluster does not know of this start yet"),
        }
        tokio::time::sleep(ANNOUNCE_RETRY).await;
    };
    if let Some(why) = refusal {
        if consensus.state().borrow().removed.contains(&me) {
            return Barred::Removed { node: me }.into();
        }
        return Barred::Outdated { node: me, why }.into();
    }
    info!("the cluster knows of this start and this node's addresses");
    if let Some(known) = consensus.state().borrow().members.get(&me)
        && (known.zone != member.zone || known.host != member.host || known.weight != member.weight)
    {
        warn!(
            "zone, host or weight in weir.toml differ from the node table, which takes precedence"
        );
    }
    // Without this mark the node only keeps more of its older starts in memory.
    let marked = tokio::task::spawn_blocking(move || boots.announced()).await;
    if let Ok(Err(error)) = marked {
        warn!(%error, "cannot record that the cluster knows of this start");
    }
    std::future::pending().await
}
