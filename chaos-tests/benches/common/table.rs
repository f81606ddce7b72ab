//! Markdown tables, and the medians in their cells.

use std::{fmt, fs, path::Path, time::Duration};

use anyhow::{Context, Result};

#[derive(Default)]
pub(crate) struct Table {
    /// Headings of all columns but the first, which names the rows.
    pub(crate) columns: Vec<&'static str>,
    pub(crate) rows: Vec<(String, Vec<String>)>,
}

impl Table {
    /// Returns a table with one column of medians for each heading. The first column determines the
    /// rows.
    pub(crate) fn of_medians(columns: &[(&'static str, Figures)]) -> Self {
        let row = |(name, _): &(String, _)| {
            let medians = columns.iter().map(|(_, column)| column.median(name));
            (name.clone(), medians.map(number).collect())
        };
        Self {
            columns: columns.iter().map(|(heading, _)| *heading).collect(),
            rows: columns[0].1.0.iter().map(row).collect(),
        }
    }

    /// Adds a column with the cell that `cell` returns for the name of each row, unless it returns
    /// none at all.
    pub(crate) fn add_column(
        &mut self,
        heading: &'static str,
        cell: impl Fn(&str) -> Option<String>,
    ) {
        let cells = Vec::from_iter(self.rows.iter().map(|(name, _)| cell(name)));
        if cells.iter().any(Option::is_some) {
            self.columns.push(heading);
            for ((_, row), cell) in self.rows.iter_mut().zip(cells) {
                row.push(cell.unwrap_or_else(|| number(None)));
            }
        }
    }

    /// Replaces the table that follows the comment `<!-- measured: NAME -->` in a page.
    pub(crate) fn write(&self, name: &str, page: &Path) -> Result<()> {
        let text = fs::read_to_string(page)?;
        let marker = format!("<!-- measured: {name} -->\n\n");
        let (before, rest) = text
            .split_once(&marker)
            .with_context(|| format!("{} does not contain {marker}", page.display()))?;
        let after = rest.split_once("\n\n").map_or("", |(_, after)| after);
        Ok(fs::write(page, format!("{before}{marker}{self}\n{after}"))?)
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "| | {} |", self.columns.join(" | "))?;
        writeln!(f, "|---|{}", "--:|".repeat(self.columns.len()))?;
        let mut rows = self.rows.iter();
        rows.try_for_each(|(name, cells)| writeln!(f, "| {name} | {} |", cells.join(" | ")))
    }
}

/// The results of all rounds, by the name of their row. Rows are in the order of their first result.
#[derive(Default)]
pub(crate) struct Figures(Vec<(String, Vec<f64>)>);

impl Figures {
    pub(crate) fn add(&mut self, row: impl Into<String>, result: f64) {
        let row = row.into();
        match self.0.iter_mut().find(|(name, _)| *name == row) {
            Some((_, results)) => results.push(result),
            None => self.0.push((row, vec![result])),
        }
    }

    pub(crate) fn results(&self, row: &str) -> &[f64] {
        let found = self.0.iter().find(|(name, _)| name == row);
        found.map_or(&[], |(_, results)| results)
    }

    pub(crate) fn median(&self, row: &str) -> Option<f64> {
        median(self.results(row).iter().copied())
    }
}

/// Returns the 99th percentile of `times` in milliseconds. `times` must not be empty.
pub(crate) fn p99_ms(mut times: Vec<Duration>) -> f64 {
    times.sort();
    times[times.len() * 99 / 100].as_secs_f64() * 1e3
}

/// Returns the middle value, or the mean of the two middle values.
pub(crate) fn median(values: impl IntoIterator<Item = f64>) -> Option<f64> {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    let lower = values.len().checked_sub(1)? / 2;
    Some(values[lower].midpoint(values[values.len() / 2]))
}

/// Formats a figure, or a dash if there is none.
pub(crate) fn number(value: impl Into<Option<f64>>) -> String {
    match value.into() {
        None => "–".into(),
        Some(value @ ..10.0) => format!("{value:.2}"),
        Some(value @ ..100.0) => format!("{value:.1}"),
        Some(value) => {
            let mut digits = format!("{value:.0}");
            for position in (1..digits.len().saturating_sub(2)).rev().step_by(3) {
                digits.insert(position, ',');
            }
            digits
        }
    }
}
