//! A set of release numbers, stored as a bitmap in which equal neighbouring words are merged.
//!
//! An artifact that never changes is in every release, which takes at most three runs. Plain ranges
//! would handle that case equally well, but would grow with every release when two branches release
//! alternately. The bitmap then takes at most two bits per release.

use std::iter;

use serde::{Deserialize, Serialize};

const WORD_BITS: u64 = u64::BITS as u64;

/// A set of release numbers, stored as a run-length encoded bitmap. Adjacent runs have different
/// bits, and the last run is not all zeros.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ReleaseSet(Vec<Run>);

/// A run of identical bitmap words: the index of the first word after the run, and the value of
/// each word.
type Run = (u64, u64);

impl ReleaseSet {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the numbers in ascending order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = u64> {
        let runs = self
            .0
            .iter()
            .enumerate()
            .filter(|(_, (_, bits))| *bits != 0);
        runs.flat_map(|(index, &(end, bits))| {
            let start = index.checked_sub(1).map_or(0, |before| self.0[before].0);
            let numbers = start.saturating_mul(WORD_BITS)..end.saturating_mul(WORD_BITS);
            numbers.filter(move |number| bits >> (number % WORD_BITS) & 1 == 1)
        })
    }

    pub fn insert(&mut self, number: u64) {
        *self = self.combine(&Self::single(number), |own, other| own | other);
    }

    /// Inserts many numbers. Consecutive numbers in the same bitmap word cost no more than a single
    /// number.
    pub(crate) fn insert_all(&mut self, numbers: &[u64]) {
        for numbers in numbers.chunk_by(|one, next| one / WORD_BITS == next / WORD_BITS) {
            let mut word = Self::single(numbers[0]);
            if let Some((_, bits)) = word.0.last_mut() {
                numbers
                    .iter()
                    .for_each(|number| *bits |= 1 << (number % WORD_BITS));
            }
            *self = self.combine(&word, |own, other| own | other);
        }
    }

    pub fn remove(&mut self, number: u64) {
        *self = self.difference(&Self::single(number));
    }

    #[must_use]
    pub fn difference(&self, other: &Self) -> Self {
        self.combine(other, |own, other| own & !other)
    }

    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        self.combine(other, |own, other| own & other)
    }

    fn single(number: u64) -> Self {
        let word = number / WORD_BITS;
        let zeros = (word > 0).then_some((word, 0));
        Self(
            zeros
                .into_iter()
                .chain([(word + 1, 1 << (number % WORD_BITS))])
                .collect(),
        )
    }

    /// Combines two sets with a bitwise operation, which must map two zeros to zero.
    fn combine(&self, other: &Self, operation: impl Fn(u64, u64) -> u64) -> Self {
        let [mut own, mut other] = [self, other].map(|set| {
            set.0
                .iter()
                .copied()
                .chain(iter::once((u64::MAX, 0)))
                .peekable()
        });
        let mut runs: Vec<Run> = Vec::new();
        while let (Some(&left), Some(&right)) = (own.peek(), other.peek()) {
            let end = left.0.min(right.0);
            let bits = operation(left.1, right.1);
            runs.pop_if(|last| last.1 == bits);
            runs.push((end, bits));
            own.next_if(|run| run.0 == end);
            other.next_if(|run| run.0 == end);
        }
        runs.pop_if(|last| last.1 == 0);
        Self(runs)
    }
}

impl FromIterator<u64> for ReleaseSet {
    fn from_iter<I: IntoIterator<Item = u64>>(numbers: I) -> Self {
        let mut set = Self::default();
        set.insert_all(&Vec::from_iter(numbers));
        set
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn numbers() -> impl Strategy<Value = BTreeSet<u64>> {
        let ranges = vec((0..700_u64, 0..200_u64, 1..4_usize), 0..4);
        ranges.prop_map(|ranges| {
            let numbers = |(start, length, step)| (start..start + length).step_by(step);
            ranges.into_iter().flat_map(numbers).collect()
        })
    }

    proptest! {
        #[test]
        fn operations_agree_with_an_ordinary_set(a in numbers(), b in numbers()) {
            let [left, right] = [&a, &b].map(|names| ReleaseSet::from_iter(names.iter().copied()));
            prop_assert!(left.iter().eq(a.iter().copied()));
            prop_assert_eq!(left.difference(&right), ReleaseSet::from_iter(&a - &b));
            prop_assert_eq!(left.intersection(&right), ReleaseSet::from_iter(&a & &b));
        }
    }

    #[test]
    fn ten_years_of_releases_stay_small_also_when_branches_alternate() {
        for (branches, max_runs) in [(1, 3), (2, 3), (3, 58)] {
            let set = ReleaseSet::from_iter((1..=3_650).step_by(branches));
            assert!(set.0.len() <= max_runs, "{branches} branches: {set:?}");
        }
    }
}
