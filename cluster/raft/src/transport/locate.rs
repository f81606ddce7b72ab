//! The `Locate` call, which finds out which node of the cluster listens at an address.
//!
//! It is the only call that names no recipient, and it is allowed even if the two nodes do not
//! participate in Raft.

use std::{collections::BTreeSet, time::Duration};

use openraft::async_runtime::WatchReceiver;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use tonic::{Code, Request, Status, metadata::MetadataMap};
use weir_core::{ClusterId, NodeId};
use weir_proto::cluster::{Payload as Message, raft_client::RaftClient};
use weir_replication::peer::{dial::Dial, identity};

use super::Service;
use crate::{codec, recovery::LogEnd};

/// Deadline of a `Locate` call, not counting the time to connect.
const DEADLINE: Duration = Duration::from_secs(2);

/// A `Locate` request. It carries the caller's peer address, or `None` if the caller does not
/// listen.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LocateRequest {
    pub(crate) address: Option<String>,
}

/// The response to a `Locate` call.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct LocateResponse {
    #[serde(flatten)]
    pub(crate) located: Located,
    /// The voters at the end of the node's log, which are two sets while they change.
    pub(crate) voters: Vec<BTreeSet<u64>>,
}

/// A node's description of itself.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Located {
    pub node: NodeId,
    /// The peer address that the node advertises.
    pub address: String,
    /// `true` if the node knows a leader that a majority follows.
    pub has_leader: bool,
    /// `false` if the node must catch up with a leader before it may vote.
    pub is_intact: bool,
    pub log_end: LogEnd,
    /// Addresses at which other nodes may be reachable.
    pub hints: Vec<String>,
}

/// Outcome of [`locate`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reply {
    Located(Located),
    /// A node responded, but it is still starting.
    Unspecific,
    /// The responder has recovered the caller's cluster under this new cluster id.
    Recovered(ClusterId),
    Silent,
}

/// Calls `Locate` at `address`, over a new connection. `own` is the address at which the caller
/// listens.
pub async fn locate(
    dial: &Dial,
    ids: (ClusterId, NodeId),
    own: Option<&str>,
    address: &str,
) -> Reply {
    match call_locate(dial, ids, own, address).await {
        Ok(response) => Reply::Located(response.located),
        Err(reply) => reply,
    }
}

/// Like [`locate`], but returns the whole response if there is one.
pub(crate) async fn call_locate(
    dial: &Dial,
    (cluster, me): (ClusterId, NodeId),
    own: Option<&str>,
    address: &str,
) -> Result<LocateResponse, Reply> {
    let channel = dial(address.to_owned()).await.or(Err(Reply::Silent))?;
    let address = own.map(str::to_owned);
    let data = codec::encode(&LocateRequest { address }).into();
    let mut request = Request::new(Message { data });
    identity::stamp(&mut request, cluster, me, NodeId(0));
    match timeout(DEADLINE, RaftClient::new(channel).locate(request)).await {
        Ok(Ok(response)) => codec::decode(&response.into_inner().data).or(Err(Reply::Unspecific)),
        Ok(Err(status)) if status.code() == Code::Aborted => Err(Reply::Unspecific),
        Ok(Err(status)) => {
            Err(identity::successor(&status).map_or(Reply::Silent, Reply::Recovered))
        }
        Err(_) => Err(Reply::Silent),
    }
}

impl Service {
    pub(super) fn describe(
        &self,
        metadata: &MetadataMap,
        request: LocateRequest,
    ) -> Result<LocateResponse, Status> {
        identity::check(metadata, self.cluster, NodeId(0))?;
        let state = self.state.borrow().clone();
        identity::check_sender(metadata, &state.removed)?;
        if let Some((caller, address)) = identity::sender(metadata).zip(request.address) {
            self.addresses.heard(caller, address);
        }
        let metrics = self.raft.metrics().borrow_watched().clone();
        let leader = self.liveness.live_leader(&metrics, self.liveness_limit);
        let voters = metrics.membership_config.voter_ids().map(NodeId);
        let flushed = self.raft.watch_log_progress().get();
        let located = Located {
            node: self.me,
            address: self.addresses.own().to_owned(),
            has_leader: leader.is_some(),
            is_intact: self.gate.stage().serves_refs(),
            log_end: flushed.and_then(|flushed| flushed.last_log_id).into(),
            hints: self.addresses.hints(&state, voters),
        };
        let voters = metrics.membership_config.get_joint_config().clone();
        Ok(LocateResponse { located, voters })
    }
}
