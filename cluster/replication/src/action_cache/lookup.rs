//! Lookup of the newest record of an action among its owners.

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, timeout, timeout_at};
use weir_core::{Digest, Epoch, Error, Keyspace, NodeId, blob::Verified, types::key::ActionKey};
use weir_state::placement::{NODE_LIMIT, view::View};

use super::{ActionCache, Parts, quorum::JointQuorum};
use crate::{
    gateway::{Calls, SPARE_DELAY, quorum_error},
    peer::EpochFenced,
};

/// Wait of an update for the owners beyond a quorum. One of them may have a record that the
/// others have evicted: numbered without it, the update would lose to it.
const REMAINING_OWNERS_TIMEOUT: Duration = Duration::from_millis(100);

type Response = (NodeId, Result<Option<Verified>, Error>);

/// The newest record among the responses of an action's owners.
#[derive(Default)]
pub(super) struct NewestRecord {
    pub(super) newest: Option<Verified>,
    /// Nodes that hold the newest record.
    pub(super) holders: Vec<NodeId>,
}

impl ActionCache {
    /// Asks the owners, until enough have responded. An update asks all, and waits a moment longer.
    pub(super) async fn ask(
        &self,
        view: &View,
        quorum: &JointQuorum,
        space: Keyspace,
        action: ActionKey,
        is_update: bool,
    ) -> Result<NewestRecord, Error> {
        let (parts, epoch) = (&self.parts, view.epoch());
        let ask = |node| Arc::clone(parts).query_owner(node, epoch, space, action);
        let (mut pending, mut spares) = match is_update {
            true => (quorum.nodes(), Vec::new()),
            false => parts.choose_readers(view, quorum),
        };
        let mut asking = Calls::new();
        pending.iter().for_each(|node| asking.push(ask(*node)));
        let spares_due = Instant::now() + SPARE_DELAY;
        let (mut found, mut answered, mut causes) =
            (NewestRecord::default(), Vec::new(), Vec::new());
        while !quorum.is_met_by(&answered) {
            let response = match spares.is_empty() {
                true => Ok(asking.next().await),
                false => timeout_at(spares_due, asking.next()).await,
            };
            match response {
                Ok(Some((node, Ok(record)))) => {
                    pending.retain(|other| *other != node);
                    answered.push(node);
                    found.add(node, record);
                    continue;
                }
                Ok(Some((_, Err(stale @ Error::StaleEpoch { .. })))) => return Err(stale),
                Ok(Some((node, Err(error)))) => causes.push((node, error)),
                Ok(None) => {
                    let got = answered.len();
                    return Err(quorum_error("read action result", got + 1, got, causes));
                }
                Err(_) => {
                    let late = pending.iter().filter(|node| **node != parts.me);
                    late.for_each(|node| parts.spares.note_late(*node));
                }
            }
            spares.drain(..).for_each(|node| asking.push(ask(node)));
        }
        if is_update && !asking.is_empty() {
            let _ = timeout(REMAINING_OWNERS_TIMEOUT, found.add_all(&mut asking)).await;
        }
        if let Some(record) = &found.newest {
            for node in spares {
                parts.renew_later(view, node, record.digest());
            }
        }
        Ok(found)
    }
}

impl Parts {
    /// The owners that a read asks first, and the spares. The first can also show that W owners
    /// hold the record, so that the read need not copy it.
    fn choose_readers(&self, view: &View, quorum: &JointQuorum) -> (Vec<NodeId>, Vec<NodeId>) {
        let mut chosen = Vec::new();
        self.spares.split(view, quorum.nodes(), |node| {
            let is_needed = !(quorum.is_met_by(&chosen) && quorum.is_written_by(&chosen));
            chosen.push(node);
            is_needed
        })
    }

    /// Asks an owner for its newest record, and notes whether it responded.
    async fn query_owner(
        self: Arc<Self>,
        node: NodeId,
        epoch: Epoch,
        space: Keyspace,
        action: ActionKey,
    ) -> Response {
        if node == self.me {
            let own = EpochFenced::new(node, &self.local, &self.view, epoch);
            return (node, own.newest_result(space, action).await);
        }
        let asked = self.peers.newest_result(node, epoch, space, action);
        let newest = self.spares.timed(node, asked).await;
        self.note_outcome(node, &newest);
        (node, newest)
    }

    /// Renews the lease of a record on a spare, as a lookup there would have.
    fn renew_later(self: &Arc<Self>, view: &View, node: NodeId, record: Digest) {
        let (parts, lease) = (Arc::clone(self), view.lease());
        let send = move |records: Vec<Digest>| async move {
            let epoch = parts.view.borrow().epoch();
            let store = parts.peers.store(node, epoch);
            let renewed = store.find_missing(&records, lease).await;
            parts.note_outcome(node, &renewed);
            renewed
        };
        self.spares.renew_later(node, lease, [record], send);
    }

    fn note_outcome<T>(&self, node: NodeId, outcome: &Result<T, Error>) {
        let mut unreachable = self.unreachable.lock();
        if !matches!(outcome, Err(Error::Unreachable { .. })) {
            unreachable.remove(&node);
        } else if unreachable.len() < NODE_LIMIT {
            unreachable.insert(node);
        }
    }
}

impl NewestRecord {
    async fn add_all(&mut self, asking: &mut Calls<Response>) {
        while let Some((node, answer)) = asking.next().await {
            self.add(node, answer.ok().flatten());
        }
    }

    fn add(&mut self, node: NodeId, record: Option<Verified>) {
        let Some(record) = record else { return };
        let newest = self.newest.as_ref().map(Verified::digest);
        let order = Some(record.digest().hash).cmp(&newest.map(|newest| newest.hash));
        if order.is_gt() {
            self.newest = Some(record);
            self.holders.clear();
        }
        if order.is_ge() {
            self.holders.push(node);
        }
    }
}
