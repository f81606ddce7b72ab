//! Results of this build of `weir` and of a baseline build, for comparison.

use super::table::Figures;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Baseline,
    This,
}

impl Side {
    /// Returns both sides in the order in which a round measures them, which alternates.
    pub(crate) fn both(round: usize) -> [Self; 2] {
        match round % 2 {
            0 => [Self::Baseline, Self::This],
            _ => [Self::This, Self::Baseline],
        }
    }
}

/// The results of both sides, by the name of their row.
#[derive(Default)]
pub(crate) struct Comparison([Figures; 2]);

impl Comparison {
    pub(crate) fn add(&mut self, row: &str, side: Side, result: f64) {
        self.0[side as usize].add(row, result);
    }

    /// Returns the results of all rounds: those of the baseline, and those of this build.
    pub(crate) fn results(&self, row: &str) -> [&[f64]; 2] {
        self.0.each_ref().map(|side| side.results(row))
    }

    /// Returns the median of the baseline, that of this build, and the second divided by the first.
    pub(crate) fn summary(&self, row: &str) -> [Option<f64>; 3] {
        let [old, new] = self.0.each_ref().map(|side| side.median(row));
        [old, new, old.zip(new).map(|(old, new)| new / old)]
    }
}
