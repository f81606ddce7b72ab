//! Life cycle of Raft on a node: check-in, founding of a new cluster, announcement of this start,
//! and a restart with an empty log if the state has diverged from the leader's.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tracing::{debug, error, info, warn};
use weir_admin::joining::token_name;
use weir_core::{
    Error, NodeId,
    clock::unix_now,
    task::{spawn, spawn_blocking},
};
use weir_metadata::{
    Command, Member, MemberStatus, Response,
    consensus::{Consensus, RemovedRefsSink},
    membership::Start,
};
use weir_raft::{
    Barred, CatchUp, DeferredConsensus, Divergence, Location, RaftConsensus, Setup, Standing,
    StartError,
};
use weir_replication::peer::{dial::Dial, identity::RemovalNotice};

use super::{
    raft_files::{self, RaftFiles},
    storage::RaftStorage,
};
use crate::{
    config::{Addresses, Config},
    data_dir::{Boots, DataDir, DataDirError, Founding, Identity, Origin, STATE},
};

/// Pause before retrying the announcement of this start, for example while the cluster has no
/// leader.
const ANNOUNCE_RETRY: Duration = Duration::from_secs(1);

/// Inputs of a [`RaftLifecycle`].
pub struct RaftParts {
    pub storage: RaftStorage,
    /// Receives each Raft instance once it has started.
    pub(crate) deferred: Arc<DeferredConsensus>,
    pub dial: Dial,
    pub(crate) removal_notice: RemovalNotice,
    pub removed_refs: RemovedRefsSink,
}

/// The part of a node's start that continues in the background.
pub struct RaftLifecycle {
    identity: Identity,
    member: Member,
    deferred: Arc<DeferredConsensus>,
    /// The boot log. The blocking mutex is held while its file is written, and only by threads that
    /// may block.
    boots: Arc<Mutex<Boots>>,
    start: Start,
    files: Arc<RaftFiles>,
    setup: Setup,
    raft: JoinHandle<Result<Arc<RaftConsensus>, StartError>>,
}

impl RaftLifecycle {
    /// Starts Raft in the background.
    pub fn start(config: &Config, data: &DataDir, parts: RaftParts) -> anyhow::Result<Self> {
        let RaftStorage { files, log, boots } = parts.storage;
        let identity = data.identity().clone();
        let member = member(config);
        let setup = Setup {
            cluster: identity.cluster,
            me: identity.node,
            config: config.raft.clone(),
            location: Location {
                address: member.peer_address.clone(),
                seeds: [&config.node.seeds[..], &identity.seeds].concat(),
            },
            standing: Standing::new(boots.catch_up()),
            clock: Arc::new(unix_now),
            disk: files.disk(),
            state_dir: data.subfolder(STATE)?,
            dial: parts.dial,
            removal_notice: parts.removal_notice,
            state_cache: parts.deferred.state_cache(),
            removed_refs: parts.removed_refs,
        };
        Ok(Self {
            identity,
            member,
            deferred: parts.deferred,
            start: boots.start().clone(),
            boots: Arc::new(Mutex::new(boots)),
            files,
            raft: spawn(RaftConsensus::start(setup.clone(), log)),
            setup,
        })
    }

    /// Waits for Raft to start, checks in, founds the cluster if this is its first node, and
    /// announces this start. Returns only when Raft fails or the cluster excludes this node, with
    /// the reason.
    pub async fn run(self) -> anyhow::Error {
        let notice = self.setup.removal_notice.clone();
        let boots = Arc::clone(&self.boots);
        let successor = tokio::select! {
            biased;
            successor = notice.successor() => successor,
            error = self.run_raft() => return error,
        };
        match spawn_blocking(move || boots.lock().recovered_as(successor)).await {
            Ok(error) => error.into(),
            Err(error) => error.into(),
        }
    }

    async fn run_raft(mut self) -> anyhow::Error {
        loop {
            let consensus = match (&mut self.raft).await {
                Ok(Ok(consensus)) => consensus,
                Ok(Err(error)) => return raft_files::start_error(error, &self.identity.name),
                Err(error) => return error.into(),
            };
            self.deferred.started(Arc::clone(&consensus));
            match self.participate(&consensus).await {
                Barred::Diverged(divergence) => {
                    if let Err(error) = self.reload(&consensus, divergence).await {
                        return error
                            .context("cannot set aside a state that differs from the leader's");
                    }
                }
                barred @ (Barred::Outdated { .. } | Barred::Superseded { .. }) => {
                    // Record the rejection, because the next start may only reach nodes that do not
                    // know of it.
                    let rejection = |boots: &mut Boots| boots.set_catch_up(Some(CatchUp::Refused));
                    if let Err(error) = self.record(rejection).await {
                        error!(%error, "cannot record the rejection; do not start this node again");
                    }
                    return barred.into();
                }
                barred => return barred.into(),
            }
        }
    }

    /// Runs one Raft instance until the cluster excludes it.
    async fn participate(&self, consensus: &RaftConsensus) -> Barred {
        let identity = &self.identity;
        let member = &self.member;
        if let Err(barred) = consensus.check_in(&self.start).await {
            return barred;
        }
        let entering = async {
            if let Origin::Founder(founding) = &identity.origin
                && consensus.may_vote()
            {
                while let Err(error) = found_cluster(consensus, founding, member).await {
                    pause_after(&error).await;
                }
            }
            if let Err(barred) = announce(consensus, identity.node, member, &self.start).await {
                return barred;
            }
            if let Err(error) = self.record(Boots::announced).await {
                warn!(%error, "cannot record that the cluster knows of this start");
            }
            consensus.voting().await;
            if let Err(error) = self.record(|boots| boots.set_catch_up(None)).await {
                warn!(%error, "cannot record that this node has caught up");
            }
            std::future::pending().await
        };
        tokio::select! {
            barred = entering => barred,
            barred = consensus.expelled(&self.start) => barred,
        }
    }

    /// Sets the state of a diverged node aside, and starts Raft again with an empty log. Blobs are
    /// served meanwhile, by the leader's members and access rules.
    async fn reload(&mut self, old: &RaftConsensus, divergence: Divergence) -> anyhow::Result<()> {
        error!(
            "{divergence}. Its state is set aside and reloaded from the leader; refs and settings \
             that only this node had are no longer served. Was its volume restored from a snapshot?"
        );
        self.setup.standing = Standing::after(&divergence);
        let state_cache = self.setup.state_cache.clone();
        self.setup.state_cache = spawn_blocking(move || state_cache.supersede(&divergence)).await?;
        self.record(|boots| boots.set_catch_up(Some(CatchUp::LogLost)))
            .await?;
        old.shutdown_and_join().await;
        let log = self.files.replace().await?;
        self.setup.disk = self.files.disk();
        self.raft = spawn(RaftConsensus::start(self.setup.clone(), log));
        Ok(())
    }

    /// Applies a change to the boot log (`boot.json`) on a blocking thread.
    async fn record(
        &self,
        change: impl FnOnce(&mut Boots) -> Result<(), DataDirError> + Send + 'static,
    ) -> anyhow::Result<()> {
        let boots = Arc::clone(&self.boots);
        Ok(spawn_blocking(move || change(&mut boots.lock())).await??)
    }
}

/// Creates the cluster with its initial access rules and join token. Has no effect if an earlier
/// start already did so.
async fn found_cluster(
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

/// Builds this node's row of the node table from its configuration.
fn member(config: &Config) -> Member {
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

/// Announces this start and this node's addresses to the cluster. If the announcement is rejected,
/// the node must not participate.
async fn announce(
    consensus: &RaftConsensus,
    me: NodeId,
    member: &Member,
    start: &Start,
) -> Result<(), Barred> {
    let command = Command::Announce {
        id: me,
        peer_address: member.peer_address.clone(),
        client_address: member.client_address.clone(),
        admin_address: member.admin_address.clone(),
        boot: start.boot,
        known_boots: start.known_boots.clone(),
    };
    // Do not wait for a read barrier first. If the leader does not know this node's address yet, no
    // new entries arrive here until the announcement is committed.
    let rejection = loop {
        match consensus.propose(command.clone()).await {
            Ok(Response::Done { .. }) => break None,
            Ok(Response::Refused { reason }) => break Some(reason),
            Err(error) => pause_after(&error).await,
        }
    };
    if let Some(why) = rejection {
        if consensus.state().borrow().removed.contains(&me) {
            return Err(Barred::Removed { node: me });
        }
        return Err(Barred::Outdated { node: me, why });
    }
    info!("the cluster knows of this start and this node's addresses");
    Ok(())
}

/// Logs why a proposal of a starting node has failed, and pauses before the next attempt.
async fn pause_after(error: &Error) {
    match error {
        // This is normal while nodes start, so the error's advice on a lost majority would mislead.
        Error::NoQuorum(_) => {
            info!("waiting for a majority of the nodes to start and elect a leader");
            debug!(%error, "the proposal has failed");
        }
        _ => info!(%error, "cannot announce this start to the cluster yet; will retry"),
    }
    tokio::time::sleep(ANNOUNCE_RETRY).await;
}
