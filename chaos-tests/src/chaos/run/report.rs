//! Report of a run: counts, figures and problems.

use std::{collections::BTreeMap, fmt, fs, path::Path, path::PathBuf};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use super::{contention::describe_overload, target::Rehearsal};
use crate::checkers::invariants::levels::Level;

/// Maximum number of lines shown for one problem.
const MAX_PROBLEM_LINES: usize = 14;

/// Report of a run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    pub scenario: String,
    pub seed: u64,
    /// Factor by which the scenario's rate of ref fetches was multiplied.
    pub fetches_times: u32,
    /// Minutes for which the faults were repeated; 0 if they were not.
    #[serde(default)]
    pub minutes: u32,
    pub seconds: f64,
    /// Faults that were injected, by name.
    pub faults: BTreeMap<String, u64>,
    /// Number of client operations that were checked.
    pub operations: u64,
    /// Number of those operations that pushed or fetched refs and artifacts.
    #[serde(default)]
    pub ref_operations: u64,
    /// Number of acknowledged writes.
    pub acknowledged: u64,
    /// Number of reads in the final read-back.
    pub reads: u64,
    #[serde(flatten)]
    pub figures: Figures,
    /// Resource levels in each quarter of the run, if the run was long enough.
    #[serde(default)]
    pub levels: Vec<Level>,
    /// Violations; empty if the run passed.
    pub problems: Vec<String>,
    /// Factor by which other programs slowed the run down, if its time limits do not allow for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overload: Option<f64>,
    /// The run's directory, if the run did not pass or was asked to keep it.
    pub kept: Option<PathBuf>,
    /// Figures of a run on an existing cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rehearsal: Option<Rehearsal>,
}

/// Measured figures, of one run or of all of them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Figures {
    /// Number of blobs that had a copy on each owner, and nowhere else, at the end of the run.
    pub blobs_in_place: u64,
    /// Peak memory usage of any node, in bytes.
    pub rss_peak_bytes: u64,
    /// Milliseconds from each kill of a leader to the next acknowledged push.
    pub failovers_ms: Vec<u64>,
    /// For each kill of a node, the duration of the longest blob read including retries, in
    /// milliseconds.
    pub read_gaps_ms: Vec<u64>,
    /// For each power cut of all nodes, the milliseconds from the restart of a majority to the next
    /// acknowledged push.
    pub restarts_ms: Vec<u64>,
}

/// Prefix of the [`Report::problems`] that do not come from a checker: the run did not start, or it
/// ended early.
pub(crate) const COURSE: &str = "the run";

/// Checkers whose limits are widened by contention, and which an overloaded machine alone can fail.
const TIMING_CHECKERS: [&str; 4] = ["availability", "convergence", "elections", "pace"];

/// The result of a run or a drill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Passed,
    /// The machine was too busy to check time limits, and no other check has failed.
    Inconclusive,
    Failed,
}

impl Verdict {
    /// Returns the verdict, given for each problem whether it is an exceeded time limit.
    pub fn of(is_overloaded: bool, problems: impl IntoIterator<Item = bool>) -> Verdict {
        let mut problems = problems.into_iter();
        if problems.any(|is_timing| !(is_overloaded && is_timing)) {
            Verdict::Failed
        } else if is_overloaded {
            Verdict::Inconclusive
        } else {
            Verdict::Passed
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Verdict::Passed => "passed",
            Verdict::Inconclusive => "INCONCLUSIVE",
            Verdict::Failed => "FAILED",
        })
    }
}

impl Report {
    #[must_use]
    pub fn verdict(&self) -> Verdict {
        let is_timing = |problem: &String| {
            // A checker that ends the run early is named after `COURSE`.
            let checker = problem.split(": ").find(|part| *part != COURSE);
            checker.is_some_and(|checker| TIMING_CHECKERS.contains(&checker))
        };
        Verdict::of(self.overload.is_some(), self.problems.iter().map(is_timing))
    }

    #[must_use]
    pub fn has_passed(&self) -> bool {
        self.verdict() == Verdict::Passed
    }

    /// Returns the command line that repeats this run.
    #[must_use]
    pub(crate) fn reproduce(&self) -> String {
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

    /// Writes the report as JSON.
    pub fn save(&self, file: &Path) -> Result<()> {
        let text = serde_json::to_string_pretty(self)?;
        fs::write(file, text).with_context(|| format!("cannot write {}", file.display()))
    }

    /// Reads what [`save`](Self::save) wrote.
    pub fn load(file: &Path) -> Result<Report> {
        let text = fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
        Ok(serde_json::from_slice(&text)?)
    }

    /// Formats the first `max_count` problems, each truncated to a few lines.
    #[must_use]
    pub(crate) fn first_problems(&self, max_count: usize) -> String {
        let mut text = String::new();
        for problem in self.problems.iter().take(max_count) {
            for (number, line) in problem.lines().take(MAX_PROBLEM_LINES).enumerate() {
                let mark = if number == 0 { "  - " } else { "    " };
                text += &format!("{mark}{line}\n");
            }
        }
        let more = self.problems.len().saturating_sub(max_count);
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
        let verdict = self.verdict();
        let faults: u64 = self.faults.values().sum();
        write!(
            out,
            "{verdict} {scenario} seed {seed}: {seconds:.0} s, {faults} faults, \
             {operations} operations checked ({ref_operations} of refs), {reads} reads back"
        )?;
        if figures.rss_peak_bytes > 0 {
            write!(
                out,
                ", peak node memory {} MiB",
                figures.rss_peak_bytes >> 20
            )?;
        }
        for (what, times) in [
            ("leader failovers took", &figures.failovers_ms),
            ("longest reads", &figures.read_gaps_ms),
            ("pushes resumed after", &figures.restarts_ms),
        ] {
            if !times.is_empty() {
                write!(out, ", {what} {times:?} ms")?;
            }
        }
        if let Some(slowdown) = self.overload {
            write!(out, "\n  {}", describe_overload(slowdown))?;
        }
        for (quarter, level) in (1..).zip(&self.levels) {
            write!(out, "\n  quarter {quarter}: {level}")?;
        }
        Ok(())
    }
}
