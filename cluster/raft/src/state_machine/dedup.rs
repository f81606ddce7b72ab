//! Deduplicates resent proposals by their request ids.
//!
//! This is part of the replicated state. The window is measured in log entries, so every node makes
//! the same decision. On a quiet cluster, the leader [shortens](crate::proposals::expiry) it.
//!
//! Small allocations that live as long as the window would fragment the heap. So it is stored in
//! two flat allocations, whose size does not depend on how entries were batched.

use std::{
    collections::VecDeque,
    hash::{BuildHasher, RandomState},
};

use hashbrown::HashTable;
use weir_metadata::{ClusterState, RequestId};

use crate::ref_store::RequestBatch;

/// Maximum size of the deduplication window, in log entries. A proposal that is resent within it is
/// not applied again. At 30,000 entries per second it covers four seconds of retries. All nodes
/// must use the same value, because it affects the replicated state.
const WINDOW_ENTRIES: u64 = 131_072;

/// Number of requests by which the queue's capacity grows. Doubling could waste a whole window.
const GROWTH: usize = 4_096;

/// Maximum number of outdated batches that are removed after one transaction, so that an expiry of
/// the whole window does not delay pushes.
const REMOVED_AT_ONCE: usize = 512;

/// Returns the first log index of the window that applies to the entry at index `now`.
pub(crate) fn window_start(state: &ClusterState, now: u64) -> u64 {
    now.saturating_sub(WINDOW_ENTRIES).max(state.first_request)
}

/// Request ids of the proposals applied within the window, with their revisions.
#[derive(Default)]
pub(crate) struct AppliedRequests {
    /// The applied requests, in log order.
    queue: VecDeque<Applied>,
    /// Sequence number of the first request in `queue`. Sequence numbers wrap around.
    first: u32,
    /// The sequence number of each request's latest entry in `queue`.
    numbers: HashTable<u32>,
    hasher: RandomState,
}

struct Applied {
    request: RequestId,
    index: u64,
    /// `true` for the last request of a batch. Batches are stored and removed as a whole, keyed by
    /// that request's index.
    ends_batch: bool,
}

impl AppliedRequests {
    pub(crate) fn restore(batches: Vec<RequestBatch>) -> Self {
        let mut recent = Self::default();
        for (_, requests) in batches {
            recent.advance(&requests, &[]);
        }
        recent
    }

    /// Returns all batches within the window, for inclusion in a snapshot.
    pub(crate) fn batches(&self) -> Vec<RequestBatch> {
        let mut batches = Vec::new();
        let mut requests = Vec::new();
        for applied in &self.queue {
            requests.push((applied.index, applied.request));
            if applied.ends_batch {
                batches.push((applied.index, requests.clone()));
                requests.clear();
            }
        }
        batches
    }

    /// Returns the revision at which `request` was applied, in the current `batch` or earlier, or
    /// `None` if it is new. Only requests from index `start` on count, even if older ones are still
    /// in memory, so that all nodes make the same decision.
    pub(crate) fn find(
        &self,
        request: RequestId,
        start: u64,
        batch: &[(u64, RequestId)],
    ) -> Option<u64> {
        let in_batch = batch.iter().find(|(_, known)| *known == request);
        in_batch
            .map(|(index, _)| *index)
            .or_else(|| self.index_of(request))
            .filter(|index| *index >= start)
    }

    fn index_of(&self, request: RequestId) -> Option<u64> {
        let applied = |number: &u32| &self.queue[number.wrapping_sub(self.first) as usize];
        let hash = self.hasher.hash_one(request);
        let number = self
            .numbers
            .find(hash, |number| applied(number).request == request)?;
        Some(applied(number).index)
    }

    /// Returns the last log index of each of the oldest batches that end before index `start`.
    pub(crate) fn outdated(&self, start: u64) -> Vec<u64> {
        let outside = self
            .queue
            .iter()
            .take_while(|applied| applied.index < start);
        outside
            .filter(|applied| applied.ends_batch)
            .map(|applied| applied.index)
            .take(REMOVED_AT_ONCE)
            .collect()
    }

    /// Adds the requests of a batch, and removes one of the oldest batches for each element of
    /// `forget`.
    pub(crate) fn advance(&mut self, requests: &[(u64, RequestId)], forget: &[u64]) {
        for _ in forget {
            while self.pop().is_some_and(|applied| !applied.ends_batch) {}
        }
        for (position, (index, request)) in requests.iter().enumerate() {
            self.push(Applied {
                request: *request,
                index: *index,
                ends_batch: position + 1 == requests.len(),
            });
        }
    }

    fn pop(&mut self) -> Option<Applied> {
        let oldest = self.queue.pop_front()?;
        let hash = self.hasher.hash_one(oldest.request);
        if let Ok(entry) = self
            .numbers
            .find_entry(hash, |stored| *stored == self.first)
        {
            entry.remove();
        }
        self.first = self.first.wrapping_add(1);
        Some(oldest)
    }

    fn push(&mut self, applied: Applied) {
        if self.queue.len() == self.queue.capacity() {
            self.queue.reserve_exact(GROWTH);
        }
        let new = applied.request;
        let number = self.first.wrapping_add(self.queue.len() as u32);
        self.queue.push_back(applied);
        let request = |number: &u32| self.queue[number.wrapping_sub(self.first) as usize].request;
        let hash = |number: &u32| self.hasher.hash_one(request(number));
        let entry = self
            .numbers
            .entry(hash(&number), |stored| request(stored) == new, hash);
        entry.insert(number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(now: u64) -> u64 {
        window_start(&ClusterState::default(), now)
    }

    #[test]
    fn requests_are_known_within_the_window_and_take_no_memory_beyond_it() {
        let request = |index| RequestId(u128::from(index));
        let mut recent = AppliedRequests::default();
        let last = WINDOW_ENTRIES + 100;
        for index in 1..=last {
            let forget = recent.outdated(start(index));
            recent.advance(&[(index, request(index))], &forget);
        }
        assert_eq!(recent.find(request(100), start(last), &[]), Some(100));
        assert_eq!(recent.find(request(100), start(last + 1), &[]), None);
        assert_eq!(
            (recent.numbers.len(), recent.queue.len()),
            (131_073, 131_073)
        );
        assert!(recent.queue.capacity() <= recent.queue.len() + GROWTH);
    }

    #[test]
    fn batches_go_as_a_whole_and_a_request_that_was_applied_again_stays() {
        let mut recent = AppliedRequests {
            first: u32::MAX - 1,
            ..AppliedRequests::default()
        };
        let [a, b, c] = [1, 2, 3].map(RequestId);
        let again = WINDOW_ENTRIES + 2;
        let batches = vec![
            (2, vec![(1, a), (2, b)]),
            (again + 1, vec![(again, a), (again + 1, c)]),
        ];
        for (_, requests) in &batches {
            recent.advance(requests, &[]);
        }
        assert_eq!(recent.batches(), batches);
        assert_eq!(AppliedRequests::restore(batches.clone()).batches(), batches);
        assert!(recent.outdated(start(again)).is_empty());
        assert_eq!(recent.outdated(start(again + 1)), [2]);
        recent.advance(&[], &[2]);
        assert_eq!(recent.batches(), batches[1..]);
        let found = [a, b, c].map(|request| recent.find(request, start(again + 2), &[]));
        assert_eq!(found, [Some(again), None, Some(again + 1)]);
    }
}
