//! Checks that a healthy cluster logs no false alarms.

use std::fs;

use anyhow::{Result, ensure};

use crate::harness::fleet::{Fleet, Node};

/// Substrings of the warnings that correctly describe outages caused by the test.
const OUTAGE_WARNINGS: &[&str] = &[
    // A node is down, or a time step has made a call time out or ended a Raft term.
    "required nodes responded",
    "not respond",
    "no response",
    "timed out",
    "does not apply committed changes",
    "another backup has been written",
    "does not list its blobs",
    "slots could not be compared",
    "another round of archiving has begun",
    "hears from the leader but cannot call it",
    "waiting for a majority of voters to check in",
    "until it has reached a leader",
    // A node was killed.
    "stopped in the middle of a batch",
];

/// Renames the log of a stopped node, so that what it has logged so far is not checked.
pub(super) fn set_aside(node: &Node) -> Result<()> {
    Ok(fs::rename(node.log(), node.dir.join("last-release.log"))?)
}

pub(super) fn check(fleet: &Fleet, nights: u64, checks_warnings: bool) -> Result<()> {
    let mut passes = 0;
    for node in fleet.nodes() {
        for line in fs::read_to_string(node.log())?.lines() {
            passes += u64::from(line.contains("a retention pass has ended"));
            let is_alarm = line.contains(" ERROR ")
                || line.contains("was lost")
                || (checks_warnings && line.contains(" WARN "));
            let is_outage = OUTAGE_WARNINGS.iter().any(|it| line.contains(it));
            ensure!(!is_alarm || is_outage, "{} logged: {line}", node.name);
        }
    }
    // A time step may interrupt a retention pass, but a run with too few passes would prove little.
    ensure!(
        passes * 3 >= nights,
        "only {passes} retention passes in {nights} nights"
    );
    Ok(())
}
