//! Markdown tables of medians.

use std::fmt;

/// A table whose cells gather one figure in each round.
pub(super) struct Table {
    columns: &'static [&'static str],
    rows: Vec<(String, Vec<Vec<f64>>)>,
}

impl Table {
    pub(super) fn new(columns: &'static [&'static str]) -> Self {
        let rows = Vec::new();
        Self { columns, rows }
    }

    /// Adds the figures of one round to a row. Those of the last columns may be left out.
    pub(super) fn add(&mut self, name: impl ToString, figures: impl IntoIterator<Item = f64>) {
        let name = name.to_string();
        let known = self.rows.iter().position(|(known, _)| *known == name);
        let row = known.unwrap_or(self.rows.len());
        if known.is_none() {
            self.rows.push((name, vec![Vec::new(); self.columns.len()]));
        }
        for (cell, figure) in self.rows[row].1.iter_mut().zip(figures) {
            cell.push(figure);
            cell.sort_by(f64::total_cmp);
        }
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "| | {} |", self.columns.join(" | "))?;
        writeln!(f, "|---|{}", "--:|".repeat(self.columns.len()))?;
        for (name, cells) in &self.rows {
            write!(f, "| {name} |")?;
            for cell in cells {
                match cell.get(cell.len() / 2) {
                    None => write!(f, " |"),
                    Some(median @ ..10.0) => write!(f, " {median:.2} |"),
                    Some(median) => write!(f, " {median:.0} |"),
                }?;
            }
            writeln!(f)?;
        }
        Ok(())
    }
}
