//! Report of a run: counts, figures and problems.

use std::{collections::BTreeMap, fmt, fs, path::Path, path::PathBuf};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use super::target::Rehearsal;
use crate::checkers::invariants::levels::Level;

/// Lines of one problem that are shown.
const LINES: usize = 14;

/// Report of a run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    pub scenario: String,
    pub seed: u64,
    /// Factor by which the scenario's own fetches of refs were multiplied.
    pub fetches_times: u32,
    /// Minutes for which the faults were repeated; 0 if they were not.
    #[serde(default)]
    pub minutes: u32,
    pub seconds: f64,
    /// Faults that were injected, by name.
    pub faults: BTreeMap<String, u64>,
    /// Operations of clients that were judged.
    pub operations: u64,
    /// Pushes and fetches of refs and artifacts among them.
    #[serde(default)]
    pub ref_operations: u64,
    /// Number of acknowledged writes.
    pub acknowledged: u64,
    /// Reads of the final read-back.
    pub reads: u64,
    #[serde(flatten)]
    pub figures: Figures,
    /// The quarters of a run that was long enough.
    #[serde(default)]
    pub levels: Vec<Level>,
    /// Violations; empty if the run passed.
    pub problems: Vec<String>,
    /// The folder of a run that did not pass, or that was ordered to be kept.
    pub kept: Option<PathBuf>,
    /// Figures of a run on an existing cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rehearsal: Option<Rehearsal>,
}

/// Measured figures, of one run or of all of them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Figures {
    /// Blobs of which, when all had ended, each owner and nobody else had a copy.
    pub blobs_in_place: u64,
    /// The most memory that a node had, in bytes.
    pub rss_peak_bytes: u64,
    /// Milliseconds from each kill of a leader to the next acknowledged push.
    pub failovers_ms: Vec<u64>,
    /// Milliseconds of the longest read of a blob, tried until it was answered,
    /// at each kill of a node.
    pub read_gaps_ms: Vec<u64>,
    /// Milliseconds from the start of a majority after a power cut of all to the
    /// next acknowledged push.
    pub restarts_ms: Vec<u64>,
}

/// Beginning of [`Report::problems`] where there was no run, or it ended early: nothing
/// that a judge found.
pub const COURSE: &str = "the run";

impl Report {
    #[must_use]
    pub fn has_passed(&self) -> bool {
        self.problems.is_empty()
    }

    /// Command line that runs the same again.
    #[must_use]
    pub fn reproduce(&self) -> String {
        let Report { scenario, seed, .. } = self;
        let times = match self.fetches_times {
            0 | 1 => String::new(),
            times => format!(" --fetches-times {times}"),
        };
        let minutes = match self.minutes {
            0 => String::new(),
            minutes => format!(" --minutes {minutes}"),
        };
        format!("chaos run --scenario {scenario} --seed {seed}{times}{minutes}")
    }

    /// Writes it as JSON.
    pub fn save(&self, file: &Path) -> Result<()> {
        let text = serde_json::to_string_pretty(self)?;
        fs::write(file, text).with_context(|| format!("cannot write {}", file.display()))
    }

    /// Reads what [`save`](Self::save) wrote.
    pub fn load(file: &Path) -> Result<Report> {
        let text = fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
        Ok(serde_json::from_slice(&text)?)
    }

    /// The problems, each cut short.
    #[must_use]
    pub fn first_problems(&self, most: usize) -> String {
        let mut text = String::new();
        for problem in self.problems.iter().take(most) {
            for (number, line) in problem.lines().take(LINES).enumerate() {
                let mark = if number == 0 { "  - " } else { "    " };
                text += &format!("{mark}{line}\n");
            }
        }
        let more = self.problems.len().saturating_sub(most);
        if more > 0 {
            text += &format!("  and {more} more\n");
        }
        text
    }
}

impl fmt::Display for Report {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Report {
            scenario,
            seed,
            seconds,
            operations,
            ref_operations,
            reads,
            figures,
            ..
        } = self;
        let verdict = if self.has_passed() {
            "passed"
        } else {
            "FAILED"
        };
        let faults: u64 = self.faults.values().sum();
        write!(
            out,
            "{verdict} {scenario} seed {seed}: {seconds:.0} s, {faults} faults, \
             {operations} operations judged ({ref_operations} of refs), {reads} reads back"
        )?;
        if figures.rss_peak_bytes > 0 {
            write!(
                out,
                ", nodes of {} MiB at most",
                figures.rss_peak_bytes >> 20
            )?;
        }
        for (what, times) in [
            ("leaders back after", &figures.failovers_ms),
            ("longest reads", &figures.read_gaps_ms),
            ("pushes again after", &figures.restarts_ms),
        ] {
            if !times.is_empty() {
                write!(out, ", {what} {times:?} ms")?;
            }
        }
        for (quarter, level) in (1..).zip(&self.levels) {
            write!(out, "\n  quarter {quarter}: {level}")?;
        }
        Ok(())
    }
}
