//! Deduplication of proposals that are sent again, by their request ids.
//!
//! Part of the agreed state: every node decides alike, by distance in the log.

use std::collections::{BTreeMap, VecDeque};

use weir_state::RequestId;

use crate::raft::ref_store::RequestBatch;

/// Deduplication window in log entries: a proposal that is sent again within it is
/// not applied again. At 30,000 entries a second it covers four seconds of retries;
/// part of the agreed state, so never to be changed on one node alone.
const WINDOW_ENTRIES: u64 = 131_072;

/// Request ids of the proposals applied within the window, with their revisions.
#[derive(Default)]
pub(crate) struct AppliedRequests {
    /// A tree: a hash table that loses a key for each that it gains takes three times the memory.
    by_request: BTreeMap<RequestId, u64>,
    /// Batches in log order, each by its last index.
    batches: VecDeque<RequestBatch>,
}

impl AppliedRequests {
    pub(crate) fn restore(batches: Vec<RequestBatch>) -> Self {
        let mut recent = Self::default();
        for (_, requests) in batches {
            recent.advance(requests, &[]);
        }
        recent
    }

    /// All batches within the window, for a snapshot.
    pub(crate) fn batches(&self) -> Vec<RequestBatch> {
        self.batches.iter().cloned().collect()
    }

    /// The revision that a request got when it was applied, in the current
    /// `batch` or before; none if it is new. The distance decides, and not what
    /// happens to be in memory, so that all nodes decide alike.
    pub(crate) fn find(
        &self,
        request: RequestId,
        now: u64,
        batch: &[(u64, RequestId)],
    ) -> Option<u64> {
        let in_batch = batch.iter().find(|(_, known)| *known == request);
        in_batch
            .map(|(index, _)| *index)
            .or_else(|| self.by_request.get(&request).copied())
            .filter(|index| index + WINDOW_ENTRIES >= now)
    }

    /// Batches that are outside the window at index `now`, by the last index of
    /// each.
    pub(crate) fn outdated(&self, now: u64) -> Vec<u64> {
        self.batches
            .iter()
            .map(|(last, _)| *last)
            .take_while(|last| last + WINDOW_ENTRIES < now)
            .collect()
    }

    /// Adds the requests of a batch and removes the oldest ones, as many as
    /// `forget` names.
    pub(crate) fn advance(&mut self, mut requests: Vec<(u64, RequestId)>, forget: &[u64]) {
        for _ in forget {
            for (index, request) in self.batches.pop_front().map_or(Vec::new(), |batch| batch.1) {
                if self.by_request.get(&request) == Some(&index) {
                    self.by_request.remove(&request);
                }
            }
        }
        // Most batches have one request, in a vector with room for four.
        requests.shrink_to_fit();
        if let Some((last, _)) = requests.last() {
            self.by_request
                .extend(requests.iter().map(|(index, request)| (*request, *index)));
            self.batches.push_back((*last, requests));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_known_within_the_window_and_take_no_memory_beyond_it() {
        let request = |index| RequestId(u128::from(index));
        let mut recent = AppliedRequests::default();
        let last = WINDOW_ENTRIES + 100;
        for index in 1..=last {
            let forget = recent.outdated(index);
            recent.advance(vec![(index, request(index))], &forget);
        }
        assert_eq!(recent.find(request(100), last, &[]), Some(100));
        assert_eq!(recent.find(request(100), last + 1, &[]), None);
        let held = (recent.by_request.len(), recent.batches.len());
        assert_eq!(held, (131_073, 131_073));
    }
}
