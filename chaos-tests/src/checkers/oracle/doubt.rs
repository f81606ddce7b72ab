//! Answers around power cuts that are no evidence.
//!
//! A sync that is under way while a machine loses power may be reported as done and be
//! lost. One such report does no harm: an acknowledged blob has more copies. Several
//! machines may lose power so close together that one call rests on more than one of
//! them. Then answers of these instants do not count: a write has an unknown outcome,
//! and a read is no evidence. Answers before the first order count in full.

use serde::{Deserialize, Serialize};

use crate::checkers::history::{Kind, Operation, Outcome};

/// Longest call, in microseconds: power cuts that are further apart do not meet in one.
const CALL_LIMIT: u64 = 10_000_000;

/// Longest time, in microseconds, from when a node gave an answer until its
/// client wrote it down: both may wait for a processor.
const UNDER_WAY: u64 = 1_000_000;

/// A power cut of one machine. Times are microseconds of the run's clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Cut {
    pub node: usize,
    /// Time of the order.
    pub from: u64,
    /// Time at which its process was gone.
    pub to: u64,
}

/// The spans in which answers are in doubt.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Doubt(Vec<(u64, u64)>);

impl Doubt {
    /// The doubtful spans of these power cuts.
    #[must_use]
    pub fn of(cuts: &[Cut]) -> Doubt {
        let in_doubt = |cut: &&Cut| {
            cuts.iter().any(|other| {
                other.node != cut.node
                    && other.from <= cut.to
                    && cut.from <= other.to.saturating_add(CALL_LIMIT)
            })
        };
        let cuts = cuts.iter().filter(in_doubt);
        let span = |cut: &Cut| (cut.from, cut.to.saturating_add(UNDER_WAY));
        Doubt(cuts.map(span).collect())
    }

    /// `true` if an answer of this time is in doubt.
    #[must_use]
    pub fn covers(&self, at: u64) -> bool {
        self.0.iter().any(|(from, to)| (*from..=*to).contains(&at))
    }

    /// A history without the doubtful answers.
    #[must_use]
    pub fn leave(&self, history: &[Operation]) -> Vec<Operation> {
        let evidence = |operation: &Operation| {
            let mut operation = *operation;
            if operation.outcome == Outcome::Ok && self.covers(operation.end) {
                match operation.kind {
                    Kind::Write | Kind::Delete => operation.outcome = Outcome::Unknown,
                    Kind::Read | Kind::Ask => return None,
                }
            }
            Some(operation)
        };
        history.iter().filter_map(evidence).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn cut(node: usize, from: u64, to: u64) -> Cut {
        Cut { node, from, to }
    }

    fn answered(kind: Kind, end: u64) -> Operation {
        Operation::done(kind, end, end - 1, end)
    }

    #[test]
    fn one_machine_leaves_nothing_in_doubt() {
        let doubt = Doubt::of(&[cut(1, 10, 20), cut(1, 500, 510)]);
        assert_eq!(doubt, Doubt::default());
        assert!(!doubt.covers(15));
    }

    #[test]
    fn machines_that_fail_together_leave_what_was_answered_meanwhile() {
        let doubt = Doubt::of(&[cut(1, 100, 110), cut(2, 100, 130)]);
        let late = 130 + UNDER_WAY;
        let history: Vec<_> = [(Kind::Write, 99), (Kind::Write, 100), (Kind::Write, late)]
            .into_iter()
            .chain([(Kind::Write, late + 1), (Kind::Read, 98)])
            .chain([(Kind::Read, 120), (Kind::Ask, late)])
            .map(|(kind, end)| answered(kind, end))
            .collect();
        let left = doubt.leave(&history);
        let outcomes: Vec<_> = left.iter().map(|one| (one.end, one.outcome)).collect();
        let expected = [
            (99, Outcome::Ok),
            (100, Outcome::Unknown),
            (late, Outcome::Unknown),
            (late + 1, Outcome::Ok),
            (98, Outcome::Ok),
        ];
        assert_eq!(outcomes, expected);
    }

    /// A call may have had its first copy on the one and its second on the
    /// other: what the second one answers is in doubt, what the first did is
    /// not, for then the second still had its copy.
    #[test]
    fn the_second_of_two_close_together_is_in_doubt() {
        let close = Doubt::of(&[cut(1, 100, 110), cut(2, 5_000_000, 5_000_010)]);
        assert!(close.covers(5_000_005) && !close.covers(105));
        let apart = Doubt::of(&[cut(1, 100, 110), cut(2, 20_000_000, 20_000_010)]);
        assert_eq!(apart, Doubt::default());
    }
}
