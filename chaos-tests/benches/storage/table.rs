//! A Markdown table of medians: the baseline, this version, their ratio and the target.

use std::fmt;

use super::server::Side;

#[derive(Default)]
pub(super) struct Table {
    rows: Vec<Row>,
}

struct Row {
    name: String,
    target: &'static str,
    /// The sorted results of all rounds, by side.
    results: [Vec<f64>; 2],
}

impl Table {
    /// Adds the result of one round to a row.
    pub(super) fn add(&mut self, name: &str, target: &'static str, side: Side, result: f64) {
        let known = self.rows.iter().position(|row| row.name == name);
        let row = known.unwrap_or_else(|| {
            self.rows.push(Row {
                name: name.into(),
                target,
                results: Default::default(),
            });
            self.rows.len() - 1
        });
        let results = &mut self.rows[row].results[side as usize];
        results.push(result);
        results.sort_by(f64::total_cmp);
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.rows.is_empty() {
            return writeln!(f, "skipped: no input");
        }
        writeln!(f, "| | baseline | this | ratio | target |")?;
        writeln!(f, "|---|--:|--:|--:|---|")?;
        for row in &self.rows {
            let median = |results: &Vec<f64>| results.get(results.len() / 2).copied();
            let [old, new] = row.results.each_ref().map(median);
            write!(f, "| {} |", row.name)?;
            for cell in [old, new, old.zip(new).map(|(old, new)| new / old)] {
                match cell {
                    None => write!(f, " |"),
                    Some(value @ ..1.0) => write!(f, " {value:.3} |"),
                    Some(value @ ..100.0) => write!(f, " {value:.2} |"),
                    Some(value) => write!(f, " {value:.0} |"),
                }?;
            }
            writeln!(f, " {} |", row.target)?;
        }
        Ok(())
    }
}
