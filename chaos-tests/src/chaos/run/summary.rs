//! Totals over several runs, which `chaos smoke`, `soak` and `failover` print at
//! their end.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use super::{Report, Verdict, report::Figures};

/// Totals over several runs.
#[derive(Clone, Debug, Default)]
pub(crate) struct Summary {
    pub runs: u64,
    pub failed_runs: u64,
    pub inconclusive_runs: u64,
    seconds: f64,
    /// Injected faults by name.
    faults: BTreeMap<String, u64>,
    scenarios: BTreeSet<String>,
    operations: u64,
    /// Number of operations that pushed or fetched refs and artifacts.
    ref_operations: u64,
    acknowledged: u64,
    reads: u64,
    /// Number of problems in all runs.
    violations: u64,
    figures: Figures,
}

impl Summary {
    /// Adds a run.
    pub(crate) fn add(&mut self, report: &Report) {
        self.runs += 1;
        self.failed_runs += u64::from(report.verdict() == Verdict::Failed);
        self.inconclusive_runs += u64::from(report.verdict() == Verdict::Inconclusive);
        self.seconds += report.seconds;
        for (fault, count) in &report.faults {
            *self.faults.entry(fault.clone()).or_default() += count;
        }
        self.scenarios.insert(report.scenario.clone());
        self.operations += report.operations;
        self.ref_operations += report.ref_operations;
        self.acknowledged += report.acknowledged;
        self.reads += report.reads;
        self.violations += report.problems.len() as u64;
        let all = &mut self.figures;
        let new = &report.figures;
        all.blobs_in_place += new.blobs_in_place;
        all.rss_peak_bytes = all.rss_peak_bytes.max(new.rss_peak_bytes);
        all.failovers_ms.extend(&new.failovers_ms);
        all.read_gaps_ms.extend(&new.read_gaps_ms);
        all.restarts_ms.extend(&new.restarts_ms);
    }
}

/// Returns the nearest-rank percentile of `times`. `share` ranges from 0 to 1.
fn percentile(times: &[u64], share: f64) -> Option<u64> {
    let mut sorted = times.to_vec();
    sorted.sort_unstable();
    let rank = (sorted.len() as f64 * share).ceil() as usize;
    sorted.get(rank.saturating_sub(1)).copied()
}

impl fmt::Display for Summary {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Summary {
            runs,
            failed_runs,
            operations,
            ref_operations,
            acknowledged,
            reads,
            violations,
            figures,
            ..
        } = self;
        let hours = self.seconds / 3600.0;
        let faults: u64 = self.faults.values().sum();
        let kinds = self.faults.len();
        writeln!(
            out,
            "{runs} runs of {} scenarios in {hours:.2} hours, {failed_runs} of them failed",
            self.scenarios.len()
        )?;
        if self.inconclusive_runs > 0 {
            writeln!(out, "{} of them were inconclusive", self.inconclusive_runs)?;
        }
        writeln!(out, "{faults} faults of {kinds} kinds")?;
        writeln!(
            out,
            "{operations} operations checked ({ref_operations} of refs), {acknowledged} \
             acknowledged writes, {reads} reads back, {} blobs counted on disk, \
             {violations} violations",
            figures.blobs_in_place
        )?;
        writeln!(out, "peak node memory {} MiB", figures.rss_peak_bytes >> 20)?;
        for (what, times) in [
            ("leaders killed; next push", &figures.failovers_ms),
            (
                "nodes killed; longest read with retries",
                &figures.read_gaps_ms,
            ),
            (
                "power cuts of all nodes; next push after a majority restarted",
                &figures.restarts_ms,
            ),
        ] {
            let at = |share| percentile(times, share);
            if let (Some(p50), Some(p99), Some(max)) = (at(0.5), at(0.99), at(1.0)) {
                let count = times.len();
                writeln!(
                    out,
                    "{count} {what}: p50 {p50} ms, p99 {p99} ms, max {max} ms"
                )?;
            }
        }
        Ok(())
    }
}
