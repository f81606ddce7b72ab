//! Usage by retention rule, and retention plans, as document and as text.

use std::{collections::BTreeMap, fmt::Write};

use serde::{Deserialize, Serialize};
use weir_core::types::printable::printable;
use weir_metadata::retention::{Retention, Usage, UsageRow};
use weir_replication::retention::rules::NO_RULE;

use super::{NodeStatus, bytes_text, duration_text, table};
use crate::build_reserve::NEAR_LIMIT_PERCENT;

/// The predicted effects of new retention rules. Byte counts are estimates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetentionPlan {
    #[serde(flatten)]
    pub usage: Usage,
    /// Logical size of everything that would be retained, counting each blob once.
    pub kept_bytes: u64,
    /// Capacity of the cluster for a single copy of each blob, in bytes.
    pub capacity_bytes: u64,
    /// Days until the retained data would fill the disks at last week's push rate, or `None` if
    /// that is more than ten years.
    pub full_in_days: Option<u32>,
    /// Estimate of the size on disk. It is `None` from a node of a release that stores every blob
    /// whole and uncompressed.
    #[serde(default)]
    pub stored: Option<StoredEstimate>,
}

/// Estimated disk space for one copy of the retained data. It assumes the cluster's mean
/// compression ratio.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoredEstimate {
    /// Size on disk: the logical size minus the savings from compression and deduplication.
    pub kept_bytes: u64,
    pub compression_saved_bytes: u64,
    pub deduplication_saved_bytes: u64,
    /// Size on disk for each retention rule, by name.
    pub rules: BTreeMap<String, u64>,
}

impl RetentionPlan {
    /// Formats the plan as human-readable text.
    #[must_use]
    pub fn to_text(&self) -> String {
        let stored = self.stored.as_ref();
        let mut out = tables(&self.usage, stored);
        let kept = bytes_text(stored.map_or(self.kept_bytes, |stored| stored.kept_bytes));
        let capacity = bytes_text(self.capacity_bytes);
        let outlook = match self.full_in_days {
            None => "At last week's growth rate, that is enough for more than ten years.".into(),
            Some(0) => "The disks are too small: retain less, or add nodes.".into(),
            Some(days) => {
                format!("At last week's growth rate, retained data fills the disks in {days} days.")
            }
        };
        // Writing to a string does not fail.
        let _ = writeln!(out, "\nRetained: {kept} of {capacity}. {outlook}");
        if let Some(stored) = stored.filter(|stored| stored.kept_bytes < self.kept_bytes) {
            let _ = writeln!(
                out,
                "Its logical size is {}: deduplication saves {}, and compression about {}.",
                bytes_text(self.kept_bytes),
                bytes_text(stored.deduplication_saved_bytes),
                bytes_text(stored.compression_saved_bytes),
            );
        }
        out
    }
}

/// Returns a sentence that summarises the evictions of all nodes in the last day.
#[must_use]
pub fn evicted_text(nodes: &[NodeStatus]) -> String {
    let bytes: u64 = nodes.iter().map(|node| node.usage.evicted_bytes_day).sum();
    let idle = nodes
        .iter()
        .filter_map(|node| node.usage.evicted_idle_seconds);
    if bytes == 0 {
        return "\nNothing was evicted in the last day.".into();
    }
    let idle = idle.min().map(duration_text);
    let idle = idle.map(|time| format!("; the last evicted blob had been idle for {time}"));
    let bytes = bytes_text(bytes);
    let idle = idle.unwrap_or_default();
    format!("\nIn the last day {bytes} were evicted to free space{idle}.")
}

/// Maximum number of rules that a message names.
const MAX_LISTED_RULES: usize = 3;

/// Summarises the rules that retain the most data, such as `month 1.5 TiB, pins 20 GiB logical`.
/// Returns an empty string if nothing can be retained.
#[must_use]
pub fn kept_text(retention: &Retention) -> String {
    let mut rows: Vec<_> = retention.usage.rules.iter().collect();
    rows.retain(|row| row.name != NO_RULE && row.refs > 0);
    if rows.is_empty() && !retention.rules.text.is_empty() {
        return "pushes since the last retention pass".into();
    }
    rows.sort_by_key(|row| std::cmp::Reverse(row.bytes));
    let rows = rows.iter().take(MAX_LISTED_RULES);
    let rows: Vec<_> = rows
        .map(|row| format!("{} {}", printable(&row.name), bytes_text(row.bytes)))
        .collect();
    if rows.is_empty() {
        String::new()
    } else {
        rows.join(", ") + " logical"
    }
}

/// Formats the usage by rule, instance and artifact part as tables.
#[must_use]
pub fn usage_text(usage: &Usage) -> String {
    tables(usage, None)
}

fn tables(usage: &Usage, stored: Option<&StoredEstimate>) -> String {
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
    let rules = match stored {
        None => table(
            ["KEPT BY", "REFS", "BYTES"].map(str::to_owned),
            rows(&usage.rules),
        ),
        Some(stored) => {
            let rows = rows(&usage.rules).into_iter().zip(&usage.rules);
            let rows = rows.map(|([name, refs, bytes], row)| {
                let stored = stored.rules.get(&row.name).copied();
                [name, refs, bytes, stored.map_or("?".into(), bytes_text)]
            });
            let head = ["KEPT BY", "REFS", "BYTES", "STORED"];
            table(head.map(str::to_owned), rows.collect())
        }
    };
    [
        rules,
        table(
            ["INSTANCE", "REFS", "BYTES"].map(str::to_owned),
            rows(&usage.instances),
        ),
        table(["PART", "BYTES"].map(str::to_owned), parts.collect()),
    ]
    .join("\n")
}

/// Returns a warning if a node has used three quarters of the space that `build_reserve` leaves to
/// retained blobs. At the limit, a degraded guarantee takes its place.
pub(super) fn limit_warning(nodes: &[super::NodeStatus]) -> Option<String> {
    let shares = nodes.iter().filter_map(|node| {
        let limit = node.usage.retained_limit_bytes?;
        Some((
            node.usage
                .retained_bytes?
                .saturating_mul(100)
                .checked_div(limit)?,
            limit,
            &node.name,
        ))
    });
    let (percent, limit, name) = shares
        .max()
        .filter(|share| (NEAR_LIMIT_PERCENT..100).contains(&share.0))?;
    Some(format!(
        "{name} retains {percent}% of the {} that build_reserve allows; at the limit, new pins are \
         rejected and new pushes are not retained (see `weir retention plan`)",
        bytes_text(limit)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A plan in the JSON format of the previous release.
    const PLAN: &str = r#"{"at": 1, "rules": [{"name": "all", "refs": 2, "bytes": 9216}],
        "instances": [], "parts": [], "kept_bytes": 9216, "capacity_bytes": 4096,
        "full_in_days": 5}"#;

    #[test]
    fn a_plan_compares_stored_bytes_with_the_disks_if_it_has_them() {
        let mut plan: RetentionPlan = serde_json::from_str(PLAN).unwrap();
        let text = plan.to_text();
        assert!(text.contains("Retained: 9.0 KiB of 4.0 KiB."), "{text}");
        assert!(
            !text.contains("STORED") && !text.contains("saves"),
            "{text}"
        );

        plan.stored = Some(StoredEstimate {
            kept_bytes: 1_024,
            compression_saved_bytes: 2_048,
            deduplication_saved_bytes: 6_144,
            rules: BTreeMap::from([("all".into(), 1_024)]),
        });
        let text = plan.to_text();
        for part in [
            "KEPT BY  REFS  BYTES    STORED\nall      2     9.0 KiB  1.0 KiB\n",
            "Retained: 1.0 KiB of 4.0 KiB.",
            "logical size is 9.0 KiB: deduplication saves 6.0 KiB, and compression about 2.0 KiB.",
        ] {
            assert!(text.contains(part), "{part} in {text}");
        }
        let json = serde_json::to_string(&plan).unwrap();
        assert_eq!(serde_json::from_str::<RetentionPlan>(&json).unwrap(), plan);
    }
}
