//! The results of all rounds, and the table of their medians.

use super::table::{Table, median, number};

/// Results by the name of their row, in the order of the table.
#[derive(Default)]
pub(super) struct Figures(Vec<(String, Vec<f64>)>);

impl Figures {
    pub(super) fn add(&mut self, row: impl Into<String>, result: f64) {
        let row = row.into();
        match self.0.iter_mut().find(|(name, _)| *name == row) {
            Some((_, results)) => results.push(result),
            None => self.0.push((row, vec![result])),
        }
    }

    fn median(&self, row: &str) -> Option<f64> {
        let (_, results) = self.0.iter().find(|(name, _)| name == row)?;
        median(results.iter().copied())
    }
}

/// Puts columns side by side. The first one decides the rows.
pub(super) fn table(columns: &[(&'static str, Figures)]) -> Table {
    let row = |(name, _): &(String, _)| {
        let cells = columns
            .iter()
            .map(|(_, column)| number(column.median(name)));
        (name.clone(), cells.collect())
    };
    Table {
        columns: columns.iter().map(|(heading, _)| *heading).collect(),
        rows: columns[0].1.0.iter().map(row).collect(),
    }
}
