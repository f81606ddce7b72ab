//! Queries the owners of an action for its newest record.

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, timeout, timeout_at};
use weir_core::{Digest, Epoch, Error, Keyspace, NodeId, blob::Verified, types::key::ActionKey};
use weir_metadata::placement::{NODE_LIMIT, view::View};

use super::{ActionCache, Parts, quorum::JointQuorum};
use crate::{
    gateway::{Calls, SPARE_DELAY, quorum_error},
    peer::EpochFenced,
};

/// How long an update waits for the remaining owners after a quorum has responded. One of them may
/// hold a record that the others have evicted, and that record would override an update with a
/// lower version number.
const REMAINING_OWNERS_TIMEOUT: Duration = Duration::from_millis(100);

type Response = (NodeId, Result<Option<Verified>, Error>);

/// Selects which owners of an action are queried.
#[derive(Clone, Copy)]
pub(super) enum QueryScope<'a> {
    /// The fewest owners that are certain to overlap every acknowledged write.
    Quorum,
    /// All owners, as an update requires. Holds the record that the update proposes, if any.
    All(Option<&'a Verified>),
}

/// The newest record among the responses of an action's owners.
#[derive(Default)]
pub(super) struct NewestRecord {
    pub(super) newest: Option<Verified>,
    /// Nodes that hold the newest record.
    pub(super) holders: Vec<NodeId>,
    /// `true` if an owner has stored the proposed record.
    pub(super) is_accepted: bool,
    /// Number of owners that have responded.
    pub(super) responses: usize,
}

impl ActionCache {
    /// Queries the owners until a read quorum has responded. An update queries all owners, and
    /// waits briefly for the remaining ones.
    pub(super) async fn query_owners(
        &self,
        view: &View,
        quorum: &JointQuorum,
        space: Keyspace,
        action: ActionKey,
        scope: QueryScope<'_>,
    ) -> Result<NewestRecord, Error> {
        let parts = &self.parts;
        let epoch = view.epoch();
        let query = |node, proposal: Option<&Verified>| {
            Arc::clone(parts).query_owner(node, epoch, space, action, proposal.cloned())
        };
        let ((mut pending, mut spares), proposal) = match scope {
            QueryScope::All(proposal) => ((quorum.nodes(), Vec::new()), proposal),
            QueryScope::Quorum => (parts.choose_readers(view, quorum), None),
        };
        let mut calls = Calls::new();
        pending
            .iter()
            .for_each(|node| calls.push(query(*node, proposal)));
        let spares_due = Instant::now() + SPARE_DELAY;
        let mut found = NewestRecord::default();
        let mut responders = Vec::new();
        let mut causes = Vec::new();
        while !quorum.is_met_by(&responders) {
            let response = if spares.is_empty() {
                Ok(calls.next().await)
            } else {
                timeout_at(spares_due, calls.next()).await
            };
            match response {
                Ok(Some((node, Ok(record)))) => {
                    pending.retain(|other| *other != node);
                    responders.push(node);
                    found.add(node, record, proposal);
                    continue;
                }
                Ok(Some((_, Err(stale @ Error::StaleEpoch { .. })))) => return Err(stale),
                Ok(Some((node, Err(error)))) => {
                    pending.retain(|other| *other != node);
                    causes.push((node, error));
                }
                Ok(None) => {
                    let got = responders.len();
                    return Err(quorum_error("read action result", got + 1, got, causes));
                }
                Err(_) => {
                    let late = pending.iter().filter(|node| **node != parts.me);
                    late.for_each(|node| parts.spares.note_late(*node));
                }
            }
            spares
                .drain(..)
                .for_each(|node| calls.push(query(node, None)));
        }
        if matches!(scope, QueryScope::All(_)) && !pending.is_empty() {
            let deadline = Instant::now() + REMAINING_OWNERS_TIMEOUT;
            if proposal.is_some() {
                let remaining = found.add_remaining(&mut calls, &mut pending, proposal);
                let _ = timeout(SPARE_DELAY, remaining).await;
                // A proposal may be waiting for a slow disk, so also send a plain lookup, which
                // does not.
                pending
                    .iter()
                    .for_each(|node| calls.push(query(*node, None)));
            }
            let _ = timeout_at(
                deadline,
                found.add_remaining(&mut calls, &mut pending, proposal),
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
    /// Splits the owners into those that a read queries first, and the spares. The first group is
    /// also large enough to show that a write quorum holds the record, so that the read need not
    /// copy it.
    fn choose_readers(&self, view: &View, quorum: &JointQuorum) -> (Vec<NodeId>, Vec<NodeId>) {
        let mut chosen = Vec::new();
        self.spares.split(view, quorum.nodes(), |node| {
            let is_needed = !(quorum.is_met_by(&chosen) && quorum.is_written_by(&chosen));
            chosen.push(node);
            is_needed
        })
    }

    /// Requests an owner's newest record, optionally proposing a new one, and records whether the
    /// owner was reachable.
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
                let call = self.peers.newest_result(node, epoch, space, action);
                self.spares.timed(node, call).await
            }
        };
        self.note_outcome(node, &newest);
        (node, newest)
    }

    /// Schedules a lease renewal for a record on a spare owner, in place of the lookup that it did
    /// not receive.
    fn renew_later(self: &Arc<Self>, view: &View, node: NodeId, record: Digest) {
        let parts = Arc::clone(self);
        let lease = view.lease();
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
        } else {
            if unreachable.len() >= NODE_LIMIT {
                unreachable.clear();
            }
            unreachable.insert(node);
        }
    }
}

impl NewestRecord {
    /// Waits for the pending owners, and adds the first response of each.
    async fn add_remaining(
        &mut self,
        calls: &mut Calls<Response>,
        pending: &mut Vec<NodeId>,
        proposal: Option<&Verified>,
    ) {
        while !pending.is_empty()
            && let Some((node, response)) = calls.next().await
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
        let digest = record.digest();
        let newest = self.newest.as_ref().map(Verified::digest);
        self.is_accepted |= proposal.is_some_and(|verified| verified.digest() == digest);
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
