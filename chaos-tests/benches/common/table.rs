//! Markdown tables, and the medians in their cells.

use std::{fmt, fs, path::Path};

use anyhow::{Context, Result};

pub(super) struct Table {
    /// Headings of all columns but the first, which names the rows.
    pub(super) columns: Vec<&'static str>,
    pub(super) rows: Vec<(String, Vec<String>)>,
}

impl Table {
    /// Replaces the table that follows the comment `<!-- measured: NAME -->` in a page.
    pub(super) fn write(&self, name: &str, page: &Path) -> Result<()> {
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

pub(super) fn median(values: impl IntoIterator<Item = f64>) -> Option<f64> {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    let lower = values.len().checked_sub(1)? / 2;
    Some(values[lower].midpoint(values[values.len() / 2]))
}

/// Formats a figure, or a dash if there is none.
pub(super) fn number(value: impl Into<Option<f64>>) -> String {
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
