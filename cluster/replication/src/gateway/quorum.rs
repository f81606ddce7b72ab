//! Write quorum: counts the acknowledgements of a write by node and zone.
//!
//! This module is pure. Guarantee P1 requires W owners in min(W, zones) distinct zones, or in fewer
//! zones if no node in another zone is alive and accepts the blob. The tempting alternative, always
//! requiring the zones, would stop all uploads in a two-zone cluster when the smaller zone is down.

use weir_metadata::placement::quorum_size::{QuorumSize, ZoneSet};

/// Counts the acknowledgements of one blob. The caller must count each node only once.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Quorum {
    size: QuorumSize,
    acks: usize,
    zones: ZoneSet,
    /// The zones of live nodes that responded that they have no copy.
    missing_zones: ZoneSet,
}

/// A node whose acknowledgement is still pending.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Awaited {
    pub zone: Option<usize>,
    /// `true` if the node has not responded to any call recently. It may still acknowledge, but it
    /// is not waited for if only its zone is needed.
    pub dead: bool,
}

/// The status of a write with respect to its quorum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum QuorumStatus {
    /// The blob is durable, in as many zones as are currently available.
    Reached,
    /// The outcome depends on responses that are still pending.
    Open,
    /// The quorum cannot be reached, whatever the pending responses are.
    Lost,
}

impl Quorum {
    #[must_use]
    pub fn new(size: QuorumSize) -> Self {
        Self {
            size,
            acks: 0,
            zones: ZoneSet::default(),
            missing_zones: ZoneSet::default(),
        }
    }

    /// Counts a node that has stored the blob durably.
    pub fn ack(&mut self, zone: Option<usize>) {
        self.acks += 1;
        self.zones = self.zones.with(zone);
    }

    /// Counts a live node that has no copy but could store one.
    pub fn lacks(&mut self, zone: Option<usize>) {
        self.missing_zones = self.missing_zones.with(zone);
    }

    /// Returns the number of acknowledgements so far.
    #[must_use]
    pub fn acks(&self) -> usize {
        self.acks
    }

    #[must_use]
    pub fn size(&self) -> QuorumSize {
        self.size
    }

    /// Returns the status of the write, given the nodes whose acknowledgements are pending.
    pub fn status(&self, awaited: impl Iterator<Item = Awaited>) -> QuorumStatus {
        if self.is_spread() {
            return QuorumStatus::Reached;
        }
        let mut max_acks = self.acks;
        let mut further = false;
        for Awaited { zone, dead } in awaited {
            max_acks += 1;
            further |= !dead && !self.zones.covers(ZoneSet::default().with(zone));
        }
        if max_acks < self.min_acks() {
            QuorumStatus::Lost
        } else if self.acks < self.min_acks() || further {
            QuorumStatus::Open
        } else if self.zones.covers(self.missing_zones) {
            // No live node remains in any other zone.
            QuorumStatus::Reached
        } else {
            QuorumStatus::Lost
        }
    }

    /// Returns `true` if there are enough acknowledgements from enough zones.
    #[must_use]
    pub(crate) fn is_spread(&self) -> bool {
        self.acks >= self.min_acks() && self.zones.len() >= self.size.zones()
    }

    /// Returns the minimum number of acknowledgements that make a blob durable.
    fn min_acks(&self) -> usize {
        self.size.acks()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn zone(letter: u8) -> Option<usize> {
        Some(usize::from(letter.to_ascii_lowercase() - b'a'))
    }

    /// Checks one case, with each node written as the letter of its zone. The arguments are the
    /// `owners`, the acknowledgements (with `!` before a node that has no copy), and the pending
    /// nodes (dead ones in capitals).
    fn check(
        write_quorum: usize,
        owners: &str,
        responses: &str,
        awaited: &str,
        expected: QuorumStatus,
    ) {
        let size = QuorumSize::new(write_quorum, owners.bytes().map(zone));
        let mut quorum = Quorum::new(size);
        let mut is_missing = false;
        for letter in responses.bytes() {
            match (letter, is_missing) {
                (b'!', _) => {}
                (_, true) => quorum.lacks(zone(letter)),
                (_, false) => quorum.ack(zone(letter)),
            }
            is_missing = letter == b'!';
        }
        let status = quorum.status(awaited.bytes().map(|letter| Awaited {
            zone: zone(letter),
            dead: letter.is_ascii_uppercase(),
        }));
        assert_eq!(
            status, expected,
            "W={write_quorum} {owners}: {responses} + {awaited}"
        );
    }

    #[test]
    fn acks_and_zones_both_count() {
        use QuorumStatus::{Lost, Open, Reached};
        for (write_quorum, owners, responses, awaited, expected) in [
            (2, "abc", "", "abc", Open),
            (2, "abc", "a", "b", Open),
            (2, "abc", "a", "", Lost),
            (2, "abc", "ab", "", Reached),
            // With fewer than W nodes, all of them must acknowledge.
            (2, "a", "a", "", Reached),
            (2, "a", "", "", Lost),
            // A node in another zone is waited for as long as it is alive.
            (2, "aab", "aa", "b", Open),
            (2, "aab", "aab", "", Reached),
            // Without such a node, two copies in one zone are enough.
            (2, "aab", "aa", "", Reached),
            (2, "aab", "aa", "B", Reached),
            (2, "aab", "a", "B", Open),
            (2, "aab", "a", "", Lost),
            // They are not enough if a live node in another zone could store a copy.
            (2, "aab", "aa!b", "", Lost),
            (2, "aab", "a!bb", "", Reached),
            // With a single zone, copies cannot be required to span zones.
            (2, "aaa", "aa", "", Reached),
            (2, "aaa", "aa!a", "a", Reached),
            // A fallback replica in another zone helps as well.
            (3, "abb", "bb", "a", Open),
            (3, "abb", "bbb", "a", Open),
            (3, "abb", "bbc", "", Reached),
            (1, "abc", "c", "", Reached),
            (0, "abc", "", "", Lost),
            (9, "abc", "ab", "c", Open),
            (9, "abc", "abc", "", Reached),
        ] {
            check(write_quorum, owners, responses, awaited, expected);
        }
    }

    #[test]
    fn nothing_is_ever_durable_without_an_ack() {
        let quorum = Quorum::new(QuorumSize::new(0, std::iter::empty()));
        assert_eq!(quorum.status(std::iter::empty()), QuorumStatus::Lost);
    }

    #[test]
    fn zones_past_the_last_bit_count_as_one() {
        let mut quorum = Quorum::new(QuorumSize::new(
            2,
            [Some(1), Some(80), Some(90)].into_iter(),
        ));
        assert_eq!(quorum.size().zones(), 2);
        quorum.ack(Some(80));
        quorum.ack(Some(90));
        assert!(!quorum.is_spread());
        quorum.ack(Some(1));
        assert!(quorum.is_spread());
    }
}
