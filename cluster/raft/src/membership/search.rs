//! Peer discovery for a node that has no leader.
//!
//! The node queries the voters, its seeds, and every address that it has learned. Each response
//! identifies the responder and lists further addresses, and each request announces the caller's
//! address. So even if all nodes have moved, they find each other once they share one working
//! address. A node that was away while the voters changed learns the new ones in the same way.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::future::join_all;
use rand::seq::IteratorRandom;
use tokio::time::sleep;
use weir_core::{NodeId, background::Task, entropy};
use weir_metadata::consensus::Consensus;

use super::addresses::MAX_HINTS;
use crate::{
    consensus::RaftConsensus,
    recovery::LogEnd,
    transport::{LocateResponse, Located, Reply, call_locate},
};

/// Pause between two search rounds. An ordinary election finishes before the first round.
const INTERVAL: Duration = Duration::from_secs(1);

/// Number of search rounds after which the pause becomes five times as long, because each round
/// opens new connections.
const QUICK_ROUNDS: u32 = 30;

/// Number of randomly chosen non-voting members that are queried in each round.
const OTHER_MEMBERS: usize = 8;

/// Runs the search loop forever. It only makes calls while this node has no leader.
pub(crate) async fn run(this: Arc<RaftConsensus>, task: Task) {
    let mut rounds = 0;
    let mut hints = Vec::new();
    loop {
        sleep(INTERVAL * if rounds > QUICK_ROUNDS { 5 } else { 1 }).await;
        if this.roles().leader.is_some() {
            (rounds, hints) = (0, Vec::new());
            continue;
        }
        if rounds > 0 {
            let _run = task.begin();
            hints = this.search(hints).await;
        }
        rounds = rounds.saturating_add(1);
    }
}

impl RaftConsensus {
    /// Runs one search round, and returns the addresses listed in the responses.
    async fn search(&self, hints: Vec<String>) -> Vec<String> {
        let calls = self.candidates(hints).into_iter().map(async |address| {
            let ids = (self.cluster, self.me);
            let own = Some(self.addresses.own());
            let reply = call_locate(&self.network.dial(), ids, own, &address).await;
            (address, reply)
        });
        let mut responses: Vec<(String, Located)> = Vec::new();
        let mut newest = (LogEnd::from(self.last_flushed()), Vec::new());
        for (address, reply) in join_all(calls).await {
            match reply {
                Ok(LocateResponse { located, voters }) if located.node != self.me => {
                    if located.is_intact {
                        newest = newest.max((located.log_end, voters));
                    }
                    responses.push((address, located));
                }
                Err(Reply::Recovered(cluster)) => self.removal_notice.report_successor(cluster),
                Ok(_) | Err(_) => {}
            }
        }
        self.contact.set_reported_voters(newest.1);
        let state = self.state().borrow().clone();
        for (_, Located { node, address, .. }) in &responses {
            // Prefer the node table's address while it works, so that a copy of a node cannot
            // displace the original.
            let listed = state.members.get(node).map(|member| &member.peer_address);
            let listed = listed.filter(|listed| {
                let mut responses = responses.iter();
                responses.any(|(at, there)| at == *listed && there.node == *node)
            });
            let address = listed.unwrap_or(address);
            if self.addresses.found(&state, *node, address) {
                tracing::info!(%node, address, "found a node at a new address");
            }
        }
        let named = responses.into_iter().flat_map(|(_, located)| located.hints);
        let named: BTreeSet<String> = named.collect();
        let named = named.into_iter();
        named.sample(&mut entropy::rng(), 2 * MAX_HINTS)
    }

    fn candidates(&self, hints: Vec<String>) -> BTreeSet<String> {
        let state = self.state().borrow().clone();
        let voters = self.roles().voters;
        let mut nodes = self.known_nodes();
        let others = nodes.keys().copied().filter(|id| !voters.contains(id));
        let others: Vec<NodeId> = others.sample(&mut entropy::rng(), OTHER_MEMBERS);
        let mut candidates: BTreeSet<String> = hints.into_iter().collect();
        for id in voters.iter().chain(&others).filter(|id| **id != self.me) {
            candidates.extend(nodes.remove(id));
            candidates.extend(
                state
                    .members
                    .get(id)
                    .map(|member| member.peer_address.clone()),
            );
        }
        // Nodes may have swapped addresses, so another one may be at this one's old address.
        candidates.extend(
            state
                .members
                .get(&self.me)
                .map(|member| member.peer_address.clone()),
        );
        candidates.extend(
            self.contact
                .caller(self.liveness_limit)
                .map(|caller| caller.1),
        );
        candidates.extend(self.addresses.hints(&state, voters.into_iter()));
        candidates.extend(self.addresses.seeds().iter().cloned());
        candidates.retain(|address| !address.is_empty() && address != self.addresses.own());
        candidates
    }
}
