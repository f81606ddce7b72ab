//! The figures of a rehearsal, per fault, as JSON and as a table.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};

use super::{
    cleanup::Cleanup,
    course::Stage,
    journal::printable,
    probe::{Kind, Samples},
    read_back::Checked,
};
use crate::{
    chaos::run::{COURSE, Report},
    workloads::load::verify,
};

/// Results of a rehearsal. Times are milliseconds since its start.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Rehearsal {
    pub instance: String,
    pub route: Option<String>,
    pub(crate) write_limit_bytes: u64,
    pub written_bytes: u64,
    pub acknowledged_writes: u64,
    /// Number of reads that returned different bytes than were written.
    pub(crate) corrupt_reads: u64,
    pub interrupted: bool,
    /// The time before the first fault.
    pub baseline: Period,
    pub faults: Vec<Period>,
    pub cleanup: Cleanup,
}

/// The time from the injection of one fault to that of the next.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Period {
    pub name: String,
    pub(crate) start_ms: u64,
    /// Time at which the heal command succeeded.
    pub(crate) healed_ms: Option<u64>,
    /// Time at which the cluster was healthy again.
    pub(crate) healthy_ms: Option<u64>,
    pub(crate) end_ms: u64,
    pub requests: u64,
    pub failed_requests: u64,
    /// Failed requests by gRPC status code.
    pub failures: BTreeMap<String, u64>,
    pub(crate) first_failure: Option<String>,
    /// The longest time that one client needed for one write or read, including retries.
    pub(crate) longest_outage_ms: u64,
    pub longest_write_outage_ms: u64,
    pub longest_read_outage_ms: u64,
    /// `true` if a client was still failing when the run ended, so the outage was longer.
    pub(crate) outage_unfinished: bool,
    /// Number of acknowledged writes first found missing after this fault; `None` if unknown.
    pub lost_writes: Option<u64>,
}

impl Rehearsal {
    /// Assigns each attempt and operation to the period in which it ended.
    pub(super) fn measure(stages: &[Stage], samples: &Samples, checked: &Checked) -> Rehearsal {
        let mut periods: Vec<_> = stages.iter().map(Period::of).collect();
        let index_at = |ms| stages[1..].partition_point(|stage| stage.start_ms <= ms);
        let mut corrupt_reads = 0;
        for attempt in &samples.attempts {
            let period = &mut periods[index_at(attempt.end_ms)];
            period.requests += attempt.requests;
            period.end_ms = period.end_ms.max(attempt.end_ms);
            if let Some(failure) = &attempt.failure {
                period.failed_requests += 1;
                let code = format!("{:?}", failure.code);
                *period.failures.entry(code).or_default() += 1;
                let first = &mut period.first_failure;
                first.get_or_insert_with(|| printable(failure));
                let is_corrupt = attempt.kind == Kind::Read && verify::is_wrong_bytes(failure);
                corrupt_reads += u64::from(is_corrupt);
            }
        }
        for operation in &samples.operations {
            let period = &mut periods[index_at(operation.end_ms)];
            let took_ms = operation.end_ms - operation.start_ms;
            let longest = match operation.kind {
                Kind::Write => &mut period.longest_write_outage_ms,
                Kind::Read => &mut period.longest_read_outage_ms,
            };
            *longest = took_ms.max(*longest);
            period.longest_outage_ms = took_ms.max(period.longest_outage_ms);
            period.outage_unfinished |= !operation.has_succeeded;
        }
        for (index, period) in periods.iter_mut().enumerate() {
            if let Some(next) = stages.get(index + 1) {
                period.end_ms = next.start_ms;
            }
            let lost = checked.lost.values().filter(|lost| lost.period == index);
            let lost = lost.count() as u64;
            let is_known = lost > 0 || checked.through.is_some_and(|last| index <= last);
            period.lost_writes = is_known.then_some(lost);
        }
        Rehearsal {
            acknowledged_writes: samples.written.len() as u64,
            corrupt_reads,
            baseline: periods.remove(0),
            faults: periods,
            ..Rehearsal::default()
        }
    }

    /// Adds the totals and the violations to the report of the run.
    pub(super) fn add_to_report(
        &self,
        report: &mut Report,
        checked: &Checked,
        max_outage: Option<f64>,
    ) {
        report.acknowledged += self.acknowledged_writes;
        report.reads += checked.reads;
        for fault in &self.faults {
            *report.faults.entry(fault.name.clone()).or_default() += 1;
        }
        let problems = &mut report.problems;
        if let Some((uri, lost)) = checked.lost.first_key_value() {
            problems.push(format!(
                "lost writes: {} of {} acknowledged writes are gone, such as {uri} ({})",
                checked.lost.len(),
                self.acknowledged_writes,
                lost.reason
            ));
        }
        if let Some(failure) = &checked.failure {
            problems.push(format!("lost writes: not all were checked: {failure}"));
        }
        if self.corrupt_reads > 0 {
            let count = self.corrupt_reads;
            problems.push(format!("corruption: {count} reads returned wrong bytes"));
        }
        for period in self.periods() {
            let exceeds = |limit: &f64| period.longest_outage_ms as f64 > limit * 1e3;
            if let Some(limit) = max_outage.filter(exceeds) {
                let name = &period.name;
                let outage = seconds(period.longest_outage_ms);
                problems.push(format!(
                    "outage: {name}: {outage} exceeds max_outage_seconds = {limit}"
                ));
            }
        }
        if self.interrupted && problems.is_empty() {
            problems.push(format!("{COURSE}: interrupted"));
        }
        if self.cleanup.error.is_some() {
            problems.push(format!("cleanup: {}", self.cleanup));
        }
    }

    /// Returns the baseline period, followed by the periods of the faults.
    pub(super) fn periods(&self) -> impl Iterator<Item = &Period> {
        std::iter::once(&self.baseline).chain(&self.faults)
    }
}

impl Period {
    /// Titles of the [`cells`](Self::cells).
    pub(super) const COLUMNS: [&str; 6] = [
        "requests",
        "failed",
        "write outage",
        "read outage",
        "lost writes",
        "recovery",
    ];

    fn of(stage: &Stage) -> Period {
        Period {
            name: stage.fault.as_deref().unwrap_or("(no fault)").to_owned(),
            start_ms: stage.start_ms,
            healed_ms: stage.healed_ms,
            healthy_ms: stage.healthy_ms,
            end_ms: stage
                .start_ms
                .max(stage.healthy_ms.or(stage.healed_ms).unwrap_or(0)),
            ..Period::default()
        }
    }

    pub(super) fn cells(&self) -> [String; 6] {
        let outage = |ms| {
            if self.outage_unfinished {
                format!(">= {}", seconds(ms))
            } else {
                seconds(ms)
            }
        };
        let recovery = self.healed_ms.zip(self.healthy_ms);
        [
            self.requests.to_string(),
            self.failed_requests.to_string(),
            outage(self.longest_write_outage_ms),
            outage(self.longest_read_outage_ms),
            self.lost_writes
                .map_or("unknown".into(), |lost| lost.to_string()),
            recovery.map_or("-".into(), |(from, to)| seconds(to - from)),
        ]
    }
}

fn seconds(ms: u64) -> String {
    format!("{:.1} s", ms as f64 / 1e3)
}

impl fmt::Display for Rehearsal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = self.periods().map(|period| period.name.chars().count());
        let width = names.max().unwrap_or(0).min(60);
        let mut row = |name: &str, cells: [String; 6]| {
            write!(f, "{name:width$}")?;
            for (cell, title) in cells.iter().zip(Period::COLUMNS) {
                write!(f, "  {cell:>0$}", title.len())?;
            }
            writeln!(f)
        };
        row("FAULT", Period::COLUMNS.map(str::to_uppercase))?;
        for period in self.periods() {
            row(&period.name, period.cells())?;
        }
        writeln!(f)?;
        for period in self.periods() {
            if let Some(failure) = &period.first_failure {
                writeln!(f, "first failure of {}: {failure}", period.name)?;
            }
        }
        write!(
            f,
            "wrote {:.1} MiB of at most {} MiB to the instance {}",
            self.written_bytes as f64 / f64::from(1 << 20),
            self.write_limit_bytes >> 20,
            self.instance
        )
    }
}
