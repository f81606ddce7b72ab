//! The document of a dry run (`weir plan --json`), and its text.

use std::fmt::Write;

use serde::{Deserialize, Serialize};

use super::{NodeLoss, ZoneLoss, bytes_text, table, text::losses_text};

/// The predicted effects of a change. Byte counts are estimates of the size on disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// Description of the change.
    pub change: String,
    /// The epochs before and after the change. They are equal if no new epoch would begin.
    pub from_epoch: u64,
    pub to_epoch: u64,
    /// Number of copies of each blob, before and after the change.
    pub copies_before: u64,
    pub copies_after: u64,
    /// Number of new assignments of a slot (of 16,384) to an owner.
    pub moved: u64,
    /// Minimum number of new assignments that a fair distribution would need.
    pub ideal: u64,
    /// Bytes that owners would fetch.
    pub moved_bytes: u64,
    /// Uncompressed size of `moved_bytes`, which is how `weir status` counts what is left to copy.
    #[serde(default)]
    pub moved_uncompressed_bytes: u64,
    pub nodes: Vec<PlanNode>,
    /// Impact of losing each zone after the change.
    pub zones: Vec<ZoneLoss>,
    /// Impact of losing each single node after the change.
    #[serde(default)]
    pub singles: Vec<NodeLoss>,
    /// Warnings about the change.
    pub notes: Vec<String>,
}

/// Effects of the change on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanNode {
    pub name: String,
    /// Node id; empty for one that would join.
    pub id: String,
    pub zone: String,
    pub slots_before: u64,
    pub slots_after: u64,
    /// Number of slots that the node would newly own, and the bytes that it would fetch for them.
    pub gains: u64,
    pub fetches_bytes: u64,
    /// Bytes that the node would hold after the change.
    pub bytes_after: u64,
    /// Capacity of the node in bytes, or 0 if it is not known.
    pub capacity_bytes: u64,
}

impl Plan {
    /// Formats the plan as human-readable text.
    #[must_use]
    pub fn to_text(&self) -> String {
        let mut out = format!("{}\n", self.change);
        let rows = self.nodes.iter().map(|node| {
            [
                node.name.clone(),
                node.zone.clone(),
                node.slots_before.to_string(),
                node.slots_after.to_string(),
                format!("+{}", node.gains),
                bytes_text(node.fetches_bytes),
                bytes_text(node.bytes_after),
                match node.capacity_bytes {
                    0 => "?".into(),
                    bytes => bytes_text(bytes),
                },
            ]
        });
        let head = [
            "NODE", "ZONE", "SLOTS", "THEN", "NEW", "FETCHES", "HOLDS", "CAPACITY",
        ];
        out.push_str(&table(head.map(str::to_owned), rows.collect()));
        if self.moved == 0 {
            out.push_str("nothing moves\n");
        } else {
            let mut bytes = bytes_text(self.moved_bytes);
            if self.moved_uncompressed_bytes > self.moved_bytes {
                let uncompressed = bytes_text(self.moved_uncompressed_bytes);
                let _ = write!(bytes, " ({uncompressed} uncompressed)");
            }
            let _ = writeln!(
                out,
                "{} slots get a new owner (at best {}), about {bytes} to move; epoch {} to {}",
                self.moved, self.ideal, self.from_epoch, self.to_epoch,
            );
        }
        if self.copies_before != self.copies_after {
            let before = self.copies_before;
            let after = self.copies_after;
            let _ = writeln!(out, "copies of each blob: {before} now, {after} then");
        }
        for line in losses_text(&self.zones, &self.singles) {
            let _ = writeln!(out, "then {line}");
        }
        for note in &self.notes {
            let _ = writeln!(out, "note: {note}");
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_reads_as_a_table_and_a_sum() {
        let plan = Plan {
            change: "n4 joins in zone d".into(),
            from_epoch: 3,
            to_epoch: 4,
            copies_before: 2,
            copies_after: 3,
            moved: 100,
            ideal: 90,
            moved_bytes: 3 << 20,
            moved_uncompressed_bytes: 3 << 20,
            nodes: vec![PlanNode {
                name: "new".into(),
                id: String::new(),
                zone: "d".into(),
                slots_before: 0,
                slots_after: 100,
                gains: 100,
                fetches_bytes: 3 << 20,
                bytes_after: 3 << 20,
                capacity_bytes: 0,
            }],
            zones: Vec::new(),
            singles: Vec::new(),
            notes: vec!["the disk is small".into()],
        };
        let text = plan.to_text();
        for part in [
            "NODE  ZONE  SLOTS  THEN  NEW   FETCHES  HOLDS    CAPACITY",
            "new   d     0      100   +100  3.0 MiB  3.0 MiB  ?",
            "100 slots get a new owner (at best 90), about 3.0 MiB to move; epoch 3 to 4",
            "copies of each blob: 2 now, 3 then",
            "note: the disk is small",
        ] {
            assert!(text.contains(part), "{part} in {text}");
        }
    }
}
