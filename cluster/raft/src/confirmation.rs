//! Renews this node's [confirmation](weir_metadata::freshness), and waits out those of other nodes.
//!
//! A change is in force on a node that has applied it, and on one whose confirmation has expired
//! since. Only a barrier that began before the change can confirm a state without it, so nobody has
//! to wait longer than one lifetime. The leader also remembers when each node last asked it for a
//! read index, so that a node which has been down for long delays nothing.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::join_all;
use openraft::{ServerState, async_runtime::WatchReceiver};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep_until};
use weir_core::{Error, NodeId, types::units::display::names_text};
use weir_metadata::{ReadMode, consensus::Consensus, freshness::LIFETIME};

use crate::{
    Raft,
    consensus::RaftConsensus,
    proposals::{pause, relay},
    transport::progress::ProgressRequest,
};

const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);

/// The time that is waited beyond the lifetime, for a clock that runs up to 1.5% slower.
const DRIFT_MARGIN: Duration = Duration::from_secs(1);

/// When the other nodes last asked this leader for a read index. Clones share the record.
#[derive(Clone, Default)]
pub(crate) struct Grants(Arc<Mutex<Option<TermGrants>>>);

struct TermGrants {
    term: u64,
    /// A time at which this node led the term. Earlier leaders confirmed no barrier that began later.
    since: Instant,
    by_node: BTreeMap<NodeId, Instant>,
}

/// [`Grants`] as the leader reports them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct GrantAges {
    term: u64,
    by_node: BTreeMap<NodeId, Duration>,
    /// The minimum age for every other node.
    others: Duration,
}

impl Grants {
    /// Records a request for a read index, which is this node's own if `node` is `None`.
    pub(crate) fn record(&self, raft: &Raft, node: Option<NodeId>) {
        let (state, term) = role_of(raft);
        let mut grants = self.0.lock();
        grants.take_if(|grants| grants.term < term);
        if state == ServerState::Leader {
            grants.get_or_insert_with(|| TermGrants {
                term,
                since: Instant::now(),
                by_node: BTreeMap::new(),
            });
        }
        if let Some(grants) = &mut *grants {
            grants
                .by_node
                .extend(node.map(|node| (node, Instant::now())));
        }
    }

    pub(crate) fn ages(&self, raft: &Raft) -> Option<GrantAges> {
        self.record(raft, None);
        let grants = self.0.lock();
        let grants = grants.as_ref()?;
        let by_node = grants.by_node.iter();
        Some(GrantAges {
            term: grants.term,
            by_node: by_node.map(|(id, at)| (*id, at.elapsed())).collect(),
            others: grants.since.elapsed(),
        })
    }
}

fn role_of(raft: &Raft) -> (ServerState, u64) {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    (metrics.state, metrics.current_term)
}

/// Keeps this node's confirmation current for as long as it has a quorum.
pub(crate) async fn renew(this: Arc<RaftConsensus>) {
    while !relay::has_shut_down(&this) {
        let began = Instant::now();
        let is_confirmed = if relay::is_needed(&this) {
            relay::confirm(&this).await
        } else {
            this.barrier().await.is_ok()
        };
        if is_confirmed {
            this.machine.confirmation().record(began);
            this.grants.record(&this.raft, None);
            sleep_until(began + RENEWAL_INTERVAL).await;
        } else {
            pause().await;
        }
    }
}

impl RaftConsensus {
    /// Implements [`Consensus::enforced`].
    pub(super) async fn wait_for_members(&self) -> Result<(), Error> {
        self.barrier().await?;
        let index = self.last_applied();
        let confirmed = Instant::now();
        let state = self.state().borrow().clone();
        let ages = self.grant_ages().await;
        let asked = Instant::now();
        let may_serve = |node: &NodeId| {
            let age = ages
                .as_ref()
                .map(|ages| *ages.by_node.get(node).unwrap_or(&ages.others));
            let age = age.map(|age| age + asked.elapsed()).unwrap_or_default();
            age.max(confirmed.elapsed()) < LIFETIME + DRIFT_MARGIN
        };
        let mut nodes = Vec::from_iter(state.members.keys().copied().filter(|id| *id != self.me));
        // A node of the previous release serves without a quorum for as long as it runs.
        let do_confirmations_expire = state.version.is_finalized();
        loop {
            nodes.retain(|node| may_serve(node) || !do_confirmations_expire);
            nodes = self.lacking(index, nodes).await;
            if nodes.is_empty() || state.settings.ref_reads == ReadMode::Available {
                return Ok(());
            }
            if !do_confirmations_expire && !nodes.iter().any(may_serve) {
                let names = nodes.iter().filter_map(|node| state.members.get(node));
                return Err(Error::Unsupported(format!(
                    "there is no response from {}. Until the upgrade is finalized, such a node may run release \
                     1.4.0, which goes on serving without the change. Make sure that it is stopped",
                    names_text(names.map(|member| member.name.clone()).collect())
                )));
            }
            pause().await;
        }
    }

    /// Returns those of `nodes` that do not say that they have applied the entry `index`. A node of
    /// release 1.4.0 cannot say so, and waiting for it would change nothing.
    async fn lacking(&self, index: u64, nodes: Vec<NodeId>) -> Vec<NodeId> {
        let request = ProgressRequest::Applied(index);
        let queries = nodes.into_iter().map(async |node| {
            let has_it = match self.network.progress(node, &request).await {
                Ok(progress) => progress
                    .checkpoint
                    .is_some_and(|checkpoint| checkpoint.index >= index),
                Err(error) => matches!(error, Error::Unsupported(_)),
            };
            (!has_it).then_some(node)
        });
        join_all(queries).await.into_iter().flatten().collect()
    }

    /// Asks the leader for its grants. A leader of an earlier term than this node's would not know
    /// those of its successor, whereas a later leader grants only what includes this node's entries.
    async fn grant_ages(&self) -> Option<GrantAges> {
        let (_, term) = role_of(&self.raft);
        let ages = match NodeId(self.leader()?) {
            leader if leader == self.me => self.grants.ages(&self.raft),
            leader => {
                let progress = self
                    .network
                    .progress(leader, &ProgressRequest::Grants)
                    .await;
                progress.ok()?.grants
            }
        };
        ages.filter(|ages| ages.term >= term)
    }
}
