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

/// Which owners to ask.
#[derive(Clone, Copy)]
pub(super) enum Ask<'a> {
    /// As few as meet every acknowledged write.
    Quorum,
    /// All, for an update, with the record that it proposes.
    All(Option<&'a Verified>),
}

/// The newest record among the responses of an action's owners.
#[derive(Default)]
pub(super) struct NewestRecord {
    pub(super) newest: Option<Verified>,
    /// Nodes that hold the newest record.
    pub(super) holders: Vec<NodeId>,
    /// `true` if an owner has stored the proposal.
    pub(super) is_accepted: bool,
    /// Number of owners that have responded.
    pub(super) responses: usize,
}

impl ActionCache {
    /// Asks the owners, until enough have responded. An update asks all, and waits a moment longer.
    pub(super) async fn ask(
        &self,
        view: &View,
        quorum: &JointQuorum,
        space: Keyspace,
        action: ActionKey,
        whom: Ask<'_>,
    ) -> Result<NewestRecord, Error> {
        let (parts, epoch) = (&self.parts, view.epoch());
        let ask = |node, proposal: Option<&Verified>| {
            Arc::clone(parts).query_owner(node, epoch, space, action, proposal.cloned())
        };
        let ((mut pending, mut spares), proposal) = match whom {
            Ask::All(proposal) => ((quorum.nodes(), Vec::new()), proposal),
            Ask::Quorum => (parts.choose_readers(view, quorum), None),
        };
        let mut asking = Calls::new();
        pending
            .iter()
            .for_each(|node| asking.push(ask(*node, proposal)));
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
                    found.add(node, record, proposal);
                    continue;
                }
                Ok(Some((_, Err(stale @ Error::StaleEpoch { .. })))) => return Err(stale),
                Ok(Some((node, Err(error)))) => {
                    pending.retain(|other| *other != node);
                    causes.push((node, error));
                }
                Ok(None) => {
                    let got = answered.len();
                    return Err(quorum_error("read action result", got + 1, got, causes));
                }
                Err(_) => {
                    let late = pending.iter().filter(|node| **node != parts.me);
                    late.for_each(|node| parts.spares.note_late(*node));
                }
            }
            spares
                .drain(..)
                .for_each(|node| asking.push(ask(node, None)));
        }
        if matches!(whom, Ask::All(_)) && !pending.is_empty() {
            let deadline = Instant::now() + REMAINING_OWNERS_TIMEOUT;
            if proposal.is_some() {
                let rest = found.add_rest(&mut asking, &mut pending, proposal);
                let _ = timeout(SPARE_DELAY, rest).await;
                // A lookup does not wait for a slow disk, as the proposal may.
                pending
                    .iter()
                    .for_each(|node| asking.push(ask(*node, None)));
            }
            let _ = timeout_at(
                deadline,
                found.add_rest(&mut asking, &mut pending, proposal),
            )
            .await;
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
        proposal: Option<Verified>,
    ) -> Response {
        if node == self.me {
            let own = EpochFenced::new(node, &self.local, &self.view, epoch);
            return match proposal {
                Some(record) => (node, own.propose_result(action, record).await),
                None => (node, own.newest_result(space, action).await),
            };
        }
        let newest = match proposal {
            Some(record) => self.peers.propose_result(node, epoch, action, record).await,
            None => {
                let asked = self.peers.newest_result(node, epoch, space, action);
                self.spares.timed(node, asked).await
            }
        };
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
    /// Adds the first response of each pending owner.
    async fn add_rest(
        &mut self,
        asking: &mut Calls<Response>,
        pending: &mut Vec<NodeId>,
        proposal: Option<&Verified>,
    ) {
        while !pending.is_empty()
            && let Some((node, response)) = asking.next().await
        {
            if let (Ok(record), true) = (response, pending.contains(&node)) {
                self.add(node, record, proposal);
            }
            pending.retain(|other| *other != node);
        }
    }

    fn add(&mut self, node: NodeId, record: Option<Verified>, proposal: Option<&Verified>) {
        self.responses += 1;
        let Some(record) = record else { return };
        let (digest, newest) = (record.digest(), self.newest.as_ref().map(Verified::digest));
        self.is_accepted |= proposal.is_some_and(|it| it.digest() == digest);
        let order = Some(digest.hash).cmp(&newest.map(|newest| newest.hash));
        if order.is_gt() {
            self.newest = Some(record);
            self.holders.clear();
        }
        if order.is_ge() {
            self.holders.push(node);
        }
    }
}
