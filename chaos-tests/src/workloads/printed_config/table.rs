//! Compares what a build tool did with its row of a table in the manual.

use std::fs;

use anyhow::{Context, Result, ensure};

use super::team::Team;
use crate::harness::support::ensure_contains;

const MANUAL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/clients.md");

/// The cells of the tables. `BUILDS` is also right for a tool that gets a hit only sometimes.
pub(super) const HIT: &str = "hit";
pub(super) const BUILDS: &str = "builds";
pub(super) const FAILS: &str = "**fails**";
/// The cell of a state that the tool cannot be in.
pub(super) const NOT_APPLICABLE: &str = "n/a";

/// The caveats of the columns in which every tool has the best outcome through `weir proxy`.
const SOLVED_BY_PROXY: [&str; 3] = ["A token that is renewed", "node that is down", "silent"];

pub(super) struct Table<const COLUMNS: usize> {
    /// The heading above the table.
    pub(super) heading: &'static str,
    /// For each column, the best outcome, and the caveat that the printed configuration must
    /// contain if the outcome is worse.
    pub(super) columns: [(&'static str, &'static str); COLUMNS],
}

impl<const COLUMNS: usize> Table<COLUMNS> {
    /// Checks the row whose first cell is `name`.
    pub(super) fn check(&self, team: &Team<'_>, name: &str, cells: &[&str]) -> Result<()> {
        let row = format!("| {name} | {} |", cells.join(" | "));
        team.cluster.fleet.trial().step(&row);
        ensure!(cells.len() == COLUMNS, "a state was left out: {row}");

        let manual = fs::read_to_string(MANUAL)?;
        let (_, section) = manual.split_once(self.heading).context(self.heading)?;
        let documented = section
            .lines()
            .take_while(|line| !line.starts_with("## "))
            .find_map(|line| line.strip_prefix(&format!("| {name} | ")));
        let mut documented = documented.unwrap_or_default().split('|').map(str::trim);
        for (&cell, (best, caveat)) in cells.iter().zip(self.columns) {
            let mut stated = documented.next().unwrap_or_default();
            if team.cluster.proxied_url().is_some() && SOLVED_BY_PROXY.contains(&caveat) {
                stated = best;
            }
            ensure!(
                stated == cell || (stated, cell) == (BUILDS, HIT),
                "the manual should have: {row}"
            );
            if stated != best && stated != NOT_APPLICABLE {
                ensure_contains(&team.ci.config, caveat)?;
            }
        }
        Ok(())
    }
}
