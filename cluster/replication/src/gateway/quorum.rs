//! Write quorum: counts the acknowledgements of a write over nodes and zones.
//!
//! Pure. Promise P1: W owners in min(W, zones) distinct zones, or in fewer while
//! no node in a further zone lives and takes the blob. The tempting rule, to
//! insist on the zones, stops all uploads of a cluster in two zones when the
//! smaller one is gone.

use weir_state::placement::quorum_size::{QuorumSize, ZoneSet};

/// Acknowledgements of one blob. The caller counts each node once.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Quorum {
    size: QuorumSize,
    acks: usize,
    zones: ZoneSet,
    /// Zones of living nodes that answered that they have no copy.
    lacking: ZoneSet,
}

/// A node that may still acknowledge.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Awaited {
    pub zone: Option<usize>,
    /// `true` if it has not answered anything of late: it may ack, but nobody waits
    /// for it if only its zone is lacking.
    pub dead: bool,
}

/// Status of a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum QuorumStatus {
    /// The blob is durable, in as many zones as can be had now.
    Reached,
    /// The answers that are still awaited decide.
    Open,
    /// Whatever is still answered, the quorum will not be reached.
    Lost,
}

impl Quorum {
    #[must_use]
    pub fn new(size: QuorumSize) -> Self {
        Self {
            size,
            acks: 0,
            zones: ZoneSet::default(),
            lacking: ZoneSet::default(),
        }
    }

    /// Counts a node that has the blob durably.
    pub fn ack(&mut self, zone: Option<usize>) {
        self.acks += 1;
        self.zones = self.zones.with(zone);
    }

    /// Counts a living node that has no copy, and may be given one.
    pub fn lacks(&mut self, zone: Option<usize>) {
        self.lacking = self.lacking.with(zone);
    }

    /// Acks so far.
    #[must_use]
    pub fn acks(&self) -> usize {
        self.acks
    }

    #[must_use]
    pub fn size(&self) -> QuorumSize {
        self.size
    }

    /// Status of the write, given the nodes that may still ack.
    pub fn status(&self, awaited: impl Iterator<Item = Awaited>) -> QuorumStatus {
        if self.is_spread() {
            return QuorumStatus::Reached;
        }
        let (mut most, mut further) = (self.acks, false);
        for Awaited { zone, dead } in awaited {
            most += 1;
            further |= !dead && !self.zones.covers(ZoneSet::default().with(zone));
        }
        if most < self.least() {
            QuorumStatus::Lost
        } else if self.acks < self.least() || further {
            QuorumStatus::Open
        } else if self.zones.covers(self.lacking) {
            // Nobody is left in a further zone.
            QuorumStatus::Reached
        } else {
            QuorumStatus::Lost
        }
    }

    /// `true` if there are acks enough, from zones enough.
    #[must_use]
    pub fn is_spread(&self) -> bool {
        self.acks >= self.least() && self.zones.len() >= self.size.zones()
    }

    /// Fewest acks that make a blob durable.
    fn least(&self) -> usize {
        self.size.acks()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn zone(letter: u8) -> Option<usize> {
        Some(usize::from(letter.to_ascii_lowercase() - b'a'))
    }

    /// Zones as letters: `owners`, then acks (`!` before a node that lacks the
    /// blob), then those still awaited, dead ones in capitals.
    fn check(
        write_quorum: usize,
        owners: &str,
        answers: &str,
        awaited: &str,
        expected: QuorumStatus,
    ) {
        let size = QuorumSize::new(write_quorum, owners.bytes().map(zone));
        let mut quorum = Quorum::new(size);
        let mut lacks = false;
        for letter in answers.bytes() {
            match (letter, lacks) {
                (b'!', _) => {}
                (_, true) => quorum.lacks(zone(letter)),
                (_, false) => quorum.ack(zone(letter)),
            }
            lacks = letter == b'!';
        }
        let status = quorum.status(awaited.bytes().map(|letter| Awaited {
            zone: zone(letter),
            dead: letter.is_ascii_uppercase(),
        }));
        assert_eq!(
            status, expected,
            "W={write_quorum} {owners}: {answers} + {awaited}"
        );
    }

    #[test]
    fn acks_and_zones_both_count() {
        use QuorumStatus::{Lost, Open, Reached};
        for (write_quorum, owners, answers, awaited, expected) in [
            (2, "abc", "", "abc", Open),
            (2, "abc", "a", "b", Open),
            (2, "abc", "a", "", Lost),
            (2, "abc", "ab", "", Reached),
            // Fewer nodes than W: all of them.
            (2, "a", "a", "", Reached),
            (2, "a", "", "", Lost),
            // A node in a further zone is waited for as long as it lives …
            (2, "aab", "aa", "b", Open),
            (2, "aab", "aab", "", Reached),
            // … and without one, two copies in one zone are enough.
            (2, "aab", "aa", "", Reached),
            (2, "aab", "aa", "B", Reached),
            (2, "aab", "a", "B", Open),
            (2, "aab", "a", "", Lost),
            // But not where a living node in a further zone could have a copy.
            (2, "aab", "aa!b", "", Lost),
            (2, "aab", "a!bb", "", Reached),
            // One zone: spread cannot be asked for.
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
            check(write_quorum, owners, answers, awaited, expected);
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
