//! Checks that a healthy life raises no alarm.

use std::fs;

use anyhow::{Result, ensure};

use crate::harness::fleet::{Fleet, Node};

/// Parts of the warnings that are true when a node is down, or when a step ends calls in flight.
const OUTAGE_WARNINGS: &[&str] = &[];

/// Renames the log of a stopped node, so that what it has logged so far is not checked.
pub(super) fn set_aside(node: &Node) -> Result<()> {
    Ok(fs::rename(node.log(), node.dir.join("last-release.log"))?)
}

pub(super) fn check(fleet: &Fleet) -> Result<()> {
    for node in fleet.nodes() {
        for line in fs::read_to_string(node.log())?.lines() {
            let is_alarm = [" WARN ", " ERROR ", "was lost"]
                .iter()
                .any(|it| line.contains(it));
            let is_outage = OUTAGE_WARNINGS.iter().any(|it| line.contains(it));
            ensure!(!is_alarm || is_outage, "{} logged: {line}", node.name);
        }
    }
    Ok(())
}
