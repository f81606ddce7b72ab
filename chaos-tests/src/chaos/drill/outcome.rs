//! Results of drills, and their table.

use std::{fmt, path::PathBuf, time::Duration};

use anyhow::Result;

use super::Case;
use crate::chaos::run::{Verdict, contention::describe_overload};

/// A check of a drill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    /// Every `bst build` that starts during the fault exits with 0.
    Builds,
    /// Pushes resume in time: during the fault if a quorum remains, and otherwise after healing.
    Service,
    /// Refs are served during the fault while their blobs are readable, and none is lost.
    Reads,
    /// Service continues after stopping a node that the status reports as safe to stop.
    SafeToStop,
    /// All nodes have applied the same state after healing.
    EqualState,
    /// The fault is injected and healed, and no node panics.
    Recovery,
}

/// The result of one case.
#[derive(Clone, Debug)]
pub struct Outcome {
    pub case: Case,
    pub builds: usize,
    pub failed_builds: usize,
    /// Longest time without an acknowledged push through a node that had to serve.
    pub outage: Option<Duration>,
    /// `true` if the fault left no quorum, so that the outage counts from its end.
    pub needed_healing: bool,
    /// Number of nodes that were stopped as safe to stop.
    pub stops: usize,
    pub problems: Vec<(Check, String)>,
    /// Factor by which other programs slowed the case down, if its time limits do not allow for it.
    pub overload: Option<f64>,
    /// The directory of a case that failed.
    pub kept: Option<PathBuf>,
}

impl Outcome {
    pub(super) fn new(case: Case) -> Outcome {
        Outcome {
            case,
            builds: 0,
            failed_builds: 0,
            outage: None,
            needed_healing: false,
            stops: 0,
            problems: Vec::new(),
            overload: None,
            kept: None,
        }
    }

    /// Records a failed check as a problem. Returns the check's value if it passed.
    pub(super) fn note<T>(&mut self, check: Check, result: Result<T>) -> Option<T> {
        let problem = |error| self.problems.push((check, format!("{error:#}")));
        result.map_err(problem).ok()
    }

    #[must_use]
    pub fn verdict(&self) -> Verdict {
        let checks = self.problems.iter().map(|(check, _)| check);
        let is_timing = checks.map(|check| *check == Check::Service);
        Verdict::of(self.overload.is_some(), is_timing)
    }

    #[must_use]
    pub fn has_passed(&self) -> bool {
        self.verdict() == Verdict::Passed
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} {}", self.verdict(), self.case)?;
        if let Some(outage) = self.outage {
            write!(out, ": resumed after {:.1} s", outage.as_secs_f64())?;
        }
        if let Some(slowdown) = self.overload {
            write!(out, "\n  {}", describe_overload(slowdown))?;
        }
        for (check, problem) in &self.problems {
            write!(out, "\n  - {check:?}: {}", problem.replace('\n', "\n    "))?;
        }
        match &self.kept {
            Some(kept) => write!(out, "\n  everything is kept in {}", kept.display()),
            None => Ok(()),
        }
    }
}

/// Totals by fault, as a Markdown table.
pub struct Table<'a>(pub &'a [Outcome]);

impl fmt::Display for Table<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            out,
            "| fault | cases passed | builds failed | resumed during the fault | resumed after healing | safe stops |\n\
             |---|---|---|---|---|---|"
        )?;
        let same_fault = |a: &Outcome, b: &Outcome| a.case.drill.fault == b.case.drill.fault;
        for cases in self.0.chunk_by(same_fault) {
            let sum = |count: fn(&Outcome) -> usize| cases.iter().map(count).sum::<usize>();
            writeln!(
                out,
                "| {:20} | {} of {} | {} of {} | {} | {} | {} |",
                cases[0].case.drill.fault,
                sum(|case| case.has_passed().into()),
                cases.len(),
                sum(|case| case.failed_builds),
                sum(|case| case.builds),
                longest(cases.iter().filter(|case| !case.needed_healing)),
                longest(cases.iter().filter(|case| case.needed_healing)),
                sum(|case| case.stops),
            )?;
        }
        Ok(())
    }
}

/// Formats the longest outage of these cases.
fn longest<'a>(cases: impl Iterator<Item = &'a Outcome>) -> String {
    let outages: Option<Vec<_>> = cases.map(|case| case.outage).collect();
    match outages.map(|outages| outages.into_iter().max()) {
        None => "not resumed".into(),
        Some(None) => "-".into(),
        Some(Some(outage)) => format!("{:.1} s", outage.as_secs_f64()),
    }
}
