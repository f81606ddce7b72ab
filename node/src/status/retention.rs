//! Usage by retention rule, and retention plans, as document and as text.

use std::fmt::Write;

use serde::{Deserialize, Serialize};
use weir_cluster::{
    retention::rules::NO_RULE,
    state::retention::{Retention, Usage, UsageRow},
    types::printable::printable,
};

use super::{NodeStatus, bytes_text, duration_text, table};

/// Effects of retention rules before they are set. Bytes are estimates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetentionPlan {
    #[serde(flatten)]
    pub usage: Usage,
    /// Bytes of all that is kept, each blob once.
    pub kept_bytes: u64,
    /// Bytes that the cluster can hold, each blob once.
    pub capacity_bytes: u64,
    /// Days after which what is kept would fill the disks, if as much is pushed as in the last
    /// week; none if that is more than ten years.
    pub full_in_days: Option<u32>,
}

impl RetentionPlan {
    /// The document as text for people.
    #[must_use]
    pub fn to_text(&self) -> String {
        let mut out = usage_text(&self.usage);
        let (kept, capacity) = (bytes_text(self.kept_bytes), bytes_text(self.capacity_bytes));
        let outlook = match self.full_in_days {
            None => "At last week's growth rate, that is enough for more than ten years.".into(),
            Some(0) => "The disks are too small: retain less, or add nodes.".into(),
            Some(days) => {
                format!("At last week's growth rate, retained data fills the disks in {days} days.")
            }
        };
        // Writing to a string does not fail.
        let _ = writeln!(out, "\nRetained: {kept} of {capacity}. {outlook}");
        out
    }
}

/// Evictions of all nodes in the last day, in a sentence.
#[must_use]
pub fn evicted_text(nodes: &[NodeStatus]) -> String {
    let bytes: u64 = nodes.iter().map(|node| node.usage.evicted_bytes_day).sum();
    let idle = nodes
        .iter()
        .filter_map(|node| node.usage.evicted_idle_seconds);
    match idle.min().filter(|_| bytes > 0) {
        None => "\nNothing was evicted in the last day.".into(),
        Some(idle) => format!(
            "\nIn the last day {} were evicted to free space; the last blob had been idle for {}.",
            bytes_text(bytes),
            duration_text(idle)
        ),
    }
}

/// Rules that a message names.
const NAMED: usize = 3;

/// The rules that keep most, in a few words: `month 1.5 TiB, pins 20 GiB`. Empty if nothing
/// can be kept.
#[must_use]
pub fn kept_text(retention: &Retention) -> String {
    let mut rows: Vec<_> = retention.usage.rules.iter().collect();
    rows.retain(|row| row.name != NO_RULE && row.refs > 0);
    if rows.is_empty() && !retention.rules.text.is_empty() {
        return "pushes since the last retention pass".into();
    }
    rows.sort_by_key(|row| std::cmp::Reverse(row.bytes));
    let rows = rows.iter().take(NAMED);
    let rows: Vec<_> = rows
        .map(|row| format!("{} {}", printable(&row.name), bytes_text(row.bytes)))
        .collect();
    rows.join(", ")
}

/// Figures of a survey, as tables.
#[must_use]
pub fn usage_text(usage: &Usage) -> String {
    let rows = |rows: &[UsageRow]| {
        let rows = rows.iter();
        let rows = rows.map(|row| {
            [
                printable(&row.name).into_owned(),
                row.refs.to_string(),
                bytes_text(row.bytes),
            ]
        });
        rows.collect::<Vec<_>>()
    };
    let parts = usage.parts.iter();
    let parts = parts.map(|row| [row.name.clone(), bytes_text(row.bytes)]);
    [
        table(
            ["KEPT BY", "REFS", "BYTES"].map(str::to_owned),
            rows(&usage.rules),
        ),
        table(
            ["INSTANCE", "REFS", "BYTES"].map(str::to_owned),
            rows(&usage.instances),
        ),
        table(["PART", "BYTES"].map(str::to_owned), parts.collect()),
    ]
    .join("\n")
}
