//! Cluster-wide `find_missing`, which reports the blobs that are not on a write quorum of their
//! owners.
//!
//! Each owner gets one message, regardless of the number of digests. The nearest owners that form a
//! write quorum get theirs immediately. The others are [spares](super::spares): if the search is
//! decided without them, their messages only renew leases and are sent later. The response is
//! returned as soon as every digest is decided. A blob is only reported present if a write quorum
//! confirms it (guarantee P6). A blob that is reported missing may exist on fewer nodes, and
//! uploading it again restores its copies.
//!
//! - Stragglers: their calls finish after the response, in order to renew leases.
//! - On failure, or after [`HEDGE`] without a response: the next node in ring order is queried for
//!   the undecided blobs, in one additional round. For an owner that is known to be dead, this
//!   happens immediately.
//! - After [`STRAGGLER_TIMEOUT`]: a blob is reported missing if a quorum of owners has responded
//!   and one of them does not have it. An owner with a hung disk is not worth waiting for, since a
//!   false "missing" only costs an upload.
//! - On cancellation: calls in flight finish.
//!
//! [`copies`] runs the same search for readers, which only need one copy.

pub(super) mod copies;
mod dispatch;

use std::{
    collections::{BTreeMap, HashMap},
    mem,
    sync::Arc,
    time::Duration,
};

use tokio::time::{Instant, sleep_until};
use weir_core::{Digest, Error, NodeId, blob::Lease};
use weir_metadata::placement::view::View;

use super::{
    Calls, EpochRetry, GatewayState, SPARE_DELAY,
    candidates::next_writer,
    quorum::{Quorum, QuorumStatus},
    quorum_error,
};

/// Maximum number of digests in one message. They take 5 MiB, which is within a peer's message
/// limit. Longer lists are queried in slices.
const MESSAGE_DIGESTS: usize = 128 << 10;

/// Time without a response after which the next node is also queried.
const HEDGE: Duration = Duration::from_millis(500);

/// Maximum time to wait for an unresponsive owner whose copy would complete a blob's quorum.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn find_missing(
    gateway: &Arc<GatewayState>,
    digests: &[Digest],
    lease: Lease,
) -> Result<Vec<u32>, Error> {
    if gateway.ready_view().await.is_alone() {
        return gateway.local.find_missing(digests, lease).await;
    }
    let mut missing = Vec::new();
    for (slice, first) in digests
        .chunks(MESSAGE_DIGESTS)
        .zip((0_u32..).step_by(MESSAGE_DIGESTS))
    {
        let conclude = |search: Search<'_>| search.conclude();
        let found = find_slice(gateway, slice, lease, Goal::Quorum, conclude).await?;
        missing.extend(found.into_iter().map(|index| first + index));
    }
    Ok(missing)
}

async fn find_slice<T>(
    gateway: &Arc<GatewayState>,
    digests: &[Digest],
    lease: Lease,
    goal: Goal,
    conclude: fn(Search<'_>) -> Result<T, Error>,
) -> Result<T, Error> {
    let mut view = gateway.view();
    let mut retry = EpochRetry::default();
    loop {
        let search = Search::new(gateway, &view, digests, lease, goal);
        match search.run().await.and_then(conclude) {
            Err(stale @ Error::StaleEpoch { ours, .. }) => {
                view = retry.next_view(&gateway.view, ours).await.ok_or(stale)?;
            }
            outcome => return outcome,
        }
    }
}

/// The number of copies that a search tries to confirm.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Goal {
    /// The search must confirm a write quorum of copies.
    Quorum,
    /// A write quorum while nodes respond promptly, and otherwise a single copy.
    AnyCopy,
}

/// A `find_missing` request to one node.
struct Message {
    node: NodeId,
    digests: Vec<u32>,
    /// `true` once other nodes have been queried in place of this one.
    replaced: bool,
    /// `true` if the node was considered dead. It is still queried, because it may have recovered.
    to_dead: bool,
    /// `false` if the node is queried in place of an owner.
    to_owner: bool,
    open: bool,
}

/// The responses received so far for one digest.
struct Tally {
    quorum: Quorum,
    /// Number of nodes whose response is pending. `dead` counts those that are considered dead.
    open: u16,
    dead: u16,
    responses: u16,
    /// Number of responses that came from owners. A blob's absence from a fallback replica means
    /// little.
    owner_responses: u16,
    decided: Option<bool>,
}

impl Tally {
    /// Returns `true` if the responses so far confirm the blob, assuming that no more arrive.
    fn is_present(&self) -> bool {
        self.quorum.status(std::iter::empty()) == QuorumStatus::Reached
    }

    /// Returns `true` if a quorum of owners has responded, and too few of them have a copy.
    fn is_likely_missing(&self) -> bool {
        let need = self.quorum.size().acks();
        usize::from(self.owner_responses) >= need && self.quorum.acks() < need
    }
}

type NodeResponse = (usize, Result<Vec<u32>, Error>);

/// A search for missing blobs among all their owners.
struct Search<'a> {
    gateway: &'a Arc<GatewayState>,
    view: &'a View,
    digests: &'a [Digest],
    lease: Lease,
    goal: Goal,
    tallies: Vec<Tally>,
    undecided: usize,
    messages: Vec<Message>,
    /// The nodes other than its owners that were queried for each digest.
    further: HashMap<u32, Vec<NodeId>>,
    causes: Vec<(NodeId, Error)>,
    calls: Calls<NodeResponse>,
    /// Indices of the messages to spare owners that have not been sent yet. They count as pending.
    deferred: Vec<usize>,
}

impl<'a> Search<'a> {
    fn new(
        gateway: &'a Arc<GatewayState>,
        view: &'a View,
        digests: &'a [Digest],
        lease: Lease,
        goal: Goal,
    ) -> Self {
        let tally = |digest: &Digest| Tally {
            quorum: Quorum::new(view.quorum_size(*digest)),
            open: 0,
            dead: 0,
            responses: 0,
            owner_responses: 0,
            decided: digest.is_empty_blob().then_some(true),
        };
        let tallies: Vec<_> = digests.iter().map(tally).collect();
        Self {
            gateway,
            view,
            digests,
            lease,
            goal,
            undecided: tallies.iter().filter(|t| t.decided.is_none()).count(),
            tallies,
            messages: Vec::new(),
            further: HashMap::new(),
            causes: Vec::new(),
            calls: Calls::new(),
            deferred: Vec::new(),
        }
    }

    async fn run(mut self) -> Result<Self, Error> {
        let mut plan: BTreeMap<NodeId, Vec<u32>> = BTreeMap::new();
        for (index, digest) in (0..).zip(self.digests) {
            if self.tallies[index as usize].decided.is_none() {
                for owner in self.view.owners(*digest) {
                    plan.entry(owner).or_default().push(index);
                }
            }
        }
        self.plan(plan);
        self.send_first();
        for message in 0..self.messages.len() {
            if self.messages[message].to_dead {
                self.query_others(message);
            }
        }
        let started = Instant::now();
        let mut hedged = false;
        let mut is_late = false;
        while self.undecided > 0 && self.messages.iter().any(|message| message.open) {
            let can_stop = match self.goal {
                Goal::Quorum => is_late && self.undecided().all(Tally::is_likely_missing),
                Goal::AnyCopy => self.has_enough_for_a_read(hedged, is_late),
            };
            if can_stop {
                break;
            }
            if self.calls.is_empty() {
                self.send_deferred();
            }
            let wait = match (self.deferred.is_empty(), hedged) {
                (false, _) => SPARE_DELAY,
                (true, false) => HEDGE,
                (true, true) => STRAGGLER_TIMEOUT,
            };
            tokio::select! {
                biased;
                Some(response) = self.calls.next() => self.take(response)?,
                () = sleep_until(started + wait), if !is_late => {
                    if !self.deferred.is_empty() {
                        self.note_late_nodes();
                        self.send_deferred();
                        continue;
                    }
                    is_late = hedged;
                    hedged = true;
                    let silent = |index: &usize| self.messages[*index].open;
                    for message in (0..self.messages.len()).filter(silent).collect::<Vec<_>>() {
                        self.query_others(message);
                    }
                }
            }
        }
        Ok(self)
    }

    fn undecided(&self) -> impl Iterator<Item = &Tally> {
        self.tallies.iter().filter(|tally| tally.decided.is_none())
    }

    /// Adds one message for each node in `plan`. The caller sends them.
    fn plan(&mut self, plan: BTreeMap<NodeId, Vec<u32>>) {
        for (node, digests) in plan {
            let to_dead = self.gateway.liveness.is_dead(node);
            for index in &digests {
                let tally = &mut self.tallies[*index as usize];
                tally.open += 1;
                tally.dead += u16::from(to_dead);
            }
            self.messages.push(Message {
                node,
                digests,
                replaced: false,
                to_dead,
                to_owner: true,
                open: true,
            });
        }
    }

    fn take(&mut self, (number, response): NodeResponse) -> Result<(), Error> {
        let message = &mut self.messages[number];
        message.open = false;
        let node = message.node;
        let dead = u16::from(message.to_dead);
        let zone = self.view.zone_number(node);
        let owner = u16::from(message.to_owner);
        let digests = std::mem::take(&mut message.digests);
        let failed = response.is_err();
        match response {
            Ok(missing) => {
                let mut missing = missing.into_iter().peekable();
                for (position, index) in (0..).zip(&digests) {
                    let tally = &mut self.tallies[*index as usize];
                    tally.open -= 1;
                    tally.dead -= dead;
                    tally.responses += 1;
                    tally.owner_responses += owner;
                    match missing.next_if_eq(&position) {
                        None => tally.quorum.ack(zone),
                        Some(_) => tally.quorum.lacks(zone),
                    }
                }
            }
            Err(stale @ Error::StaleEpoch { .. }) => return Err(stale),
            Err(error) => {
                tracing::debug!(%node, %error, "cannot query a node for missing blobs");
                self.gateway.latencies.failed(node);
                self.causes.push((node, error));
                for index in &digests {
                    let tally = &mut self.tallies[*index as usize];
                    tally.open -= 1;
                    tally.dead -= dead;
                }
            }
        }
        self.messages[number].digests = digests;
        if failed {
            self.send_deferred();
            self.query_others(number);
        }
        self.decide(number);
        Ok(())
    }

    /// Queries the next candidate for each undecided digest of message `number`, unless that was
    /// already done.
    fn query_others(&mut self, number: usize) {
        let message = &mut self.messages[number];
        // Nodes that stand in for owners are not replaced themselves, which limits the search to
        // one additional round.
        if message.replaced {
            return;
        }
        message.replaced = true;
        let mut plan: BTreeMap<NodeId, Vec<u32>> = BTreeMap::new();
        for index in &message.digests {
            if self.tallies[*index as usize].decided.is_some() {
                continue;
            }
            let digest = self.digests[*index as usize];
            let further = self.further.entry(*index).or_default();
            let mut queried: Vec<_> = self.view.owners(digest).collect();
            queried.extend_from_slice(further);
            let others: Vec<_> = queried
                .iter()
                .copied()
                .filter(|n| *n != message.node)
                .collect();
            let is_dead = |node| self.gateway.liveness.is_dead(node);
            if let Some(next) = next_writer(self.view, digest, &queried, &others, is_dead) {
                further.push(next);
                plan.entry(next).or_default().push(*index);
            }
        }
        let first = self.messages.len();
        self.plan(plan);
        for number in first..self.messages.len() {
            let message = &mut self.messages[number];
            (message.replaced, message.to_owner) = (true, false);
            self.send(number);
        }
    }

    /// Decides each digest of message `number` that has enough responses.
    fn decide(&mut self, number: usize) {
        for index in &self.messages[number].digests {
            let tally = &mut self.tallies[*index as usize];
            if tally.decided.is_some() {
                continue;
            }
            let spread = tally.quorum.is_spread();
            let acks = tally.quorum.acks();
            let need = tally.quorum.size().acks();
            // A dead node is only waited for if its copy is needed, not for its zone. The zones of
            // the other nodes do not matter: waiting for them only affects the latency.
            let is_complete = tally.open == 0 || tally.open == tally.dead && acks >= need;
            let is_lost = acks + usize::from(tally.open) < need;
            // A search for readers keeps waiting until it has seen one copy.
            if spread || is_complete || is_lost && (self.goal == Goal::Quorum || acks > 0) {
                tally.decided = Some(spread || tally.is_present());
                self.undecided -= 1;
            }
        }
    }

    fn conclude(mut self) -> Result<Vec<u32>, Error> {
        let mut missing = Vec::new();
        for (index, tally) in (0..).zip(&self.tallies) {
            let present = tally.decided.unwrap_or_else(|| tally.is_present());
            if present {
                continue;
            }
            if tally.responses == 0 {
                let needed = tally.quorum.size().acks();
                return Err(quorum_error(
                    "find blobs",
                    needed,
                    0,
                    mem::take(&mut self.causes),
                ));
            }
            missing.push(index);
        }
        Ok(missing)
    }
}
