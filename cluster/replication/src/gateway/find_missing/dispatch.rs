//! Decides when the messages of a search are sent: immediately, on demand, or later as lease
//! renewals.

use std::{mem, sync::Arc};

use tracing::Instrument;
use weir_core::{Digest, blob::Recency};

use super::Search;

impl Search<'_> {
    /// Sends the messages that could decide every digest, and defers the others.
    pub(super) fn send_first(&mut self) {
        // Marks, demotions, and searches that involve a dead node go to every owner immediately.
        if self.lease.pass > 0
            || self.lease.recency == Recency::Demote
            || self.messages.iter().any(|message| message.to_dead)
        {
            (0..self.messages.len()).for_each(|number| self.send(number));
            return;
        }
        let view = self.view;
        let messages = &self.messages;
        // The initial messages are sorted by node id.
        let number_of = |node| messages.partition_point(|message| message.node < node);
        let mut best_case: Vec<_> = self.tallies.iter().map(|tally| tally.quorum).collect();
        let nodes = messages.iter().map(|message| message.node).collect();
        let (first, spares) = self.gateway.spares.split(view, nodes, |node| {
            let indices = messages[number_of(node)].digests.iter();
            let indices = indices.map(|index| *index as usize);
            let is_needed = indices.clone().any(|index| !best_case[index].is_spread());
            if is_needed {
                let zone = view.zone_number(node);
                indices.for_each(|index| best_case[index].ack(zone));
            }
            is_needed
        });
        let first: Vec<_> = first.into_iter().map(number_of).collect();
        self.deferred = spares.into_iter().map(number_of).collect();
        first.into_iter().for_each(|number| self.send(number));
    }

    pub(super) fn send_deferred(&mut self) {
        for number in mem::take(&mut self.deferred) {
            self.send(number);
        }
    }

    /// Records the peers that have not responded yet as slow, so that later searches avoid them.
    pub(super) fn note_late_nodes(&self) {
        for (number, message) in self.messages.iter().enumerate() {
            if message.open && message.node != self.gateway.me && !self.deferred.contains(&number) {
                self.gateway.spares.note_late(message.node);
            }
        }
    }

    pub(super) fn send(&mut self, number: usize) {
        let node = self.messages[number].node;
        let lease = self.lease;
        let digests: Vec<_> = self.digests_of(number).collect();
        let gateway = Arc::clone(self.gateway);
        let store = gateway.store(node, self.view.epoch());
        let call = async move {
            let call = gateway.call_node(node, store.find_missing(&digests, lease));
            if node == gateway.me {
                (number, call.await)
            } else {
                (number, gateway.spares.timed(node, call).await)
            }
        };
        self.calls.push(call.in_current_span());
    }

    fn digests_of(&self, number: usize) -> impl Iterator<Item = Digest> {
        let indices = self.messages[number].digests.iter();
        indices.map(|index| self.digests[*index as usize])
    }
}

impl Drop for Search<'_> {
    fn drop(&mut self) {
        if tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        for number in &self.deferred {
            let node = self.messages[*number].node;
            let lease = self.lease;
            let gateway = Arc::clone(self.gateway);
            let send = move |digests: Vec<Digest>| async move {
                let store = gateway.store(node, gateway.view().epoch());
                gateway
                    .call_node(node, store.find_missing(&digests, lease))
                    .await
            };
            let spares = &self.gateway.spares;
            spares.renew_later(node, lease, self.digests_of(*number), send);
        }
    }
}
