//! Checks that a healthy cluster logs no false alarms. A node may warn only of an outage that the
//! test has caused, and only while that outage lasts.

use std::{
    fs,
    ops::Range,
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result};

use super::Life;
use crate::harness::{fleet::Node, stepped_time::DAY};

/// The time for which an outage has effects after its end. A night takes a fraction of a second of
/// real time, so a node that has just started needs several.
const AFTERMATH: Duration = Duration::from_secs(7 * DAY.as_secs());

/// The maximum number of false alarms that are reported for each node.
const MAX_REPORTED: usize = 10;

/// Something that the test does to the cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Outage {
    /// The clocks step forward, which makes calls in flight time out and ends the Raft term.
    TimeStep,
    /// A node is stopped, killed or replaced.
    NodeDown,
    /// The test reads more than a week of builds, whose leases leave no space in the stores.
    Reading,
}

/// The reasons of a call that has timed out, or that met an election.
const TIMEOUTS: &[&str] = &[
    "no response",
    "timed out",
    "has not responded for",
    "required nodes responded",
];

/// The warnings that each outage explains: a part of the message, and the allowed reasons. Any
/// reason is allowed if none is listed.
const EXPLAINED: &[(Outage, &str, &[&str])] = &[
    (Outage::TimeStep, "archiving has failed", TIMEOUTS),
    (
        Outage::TimeStep,
        "archiving has failed",
        &[
            "another round of archiving has begun",
            "another backup has been written",
        ],
    ),
    (Outage::TimeStep, "cannot read the archive", TIMEOUTS),
    (Outage::TimeStep, "cannot write backups", TIMEOUTS),
    (Outage::TimeStep, "a sweep of refs has failed", TIMEOUTS),
    (
        Outage::TimeStep,
        "until it has all retention marks",
        TIMEOUTS,
    ),
    (Outage::TimeStep, "cannot query the CA", TIMEOUTS),
    (Outage::TimeStep, "cannot obtain a certificate", TIMEOUTS),
    (
        Outage::TimeStep,
        "repair cannot finish",
        &[
            "slots could not be compared",
            "it may have missed a pin",
            "has not caught up with the retention marks",
            "does not list its blobs",
            "does not respond to offers",
        ],
    ),
    (Outage::TimeStep, "does not apply committed changes", &[]),
    (Outage::TimeStep, "hears from the leader but cannot", &[]),
    (Outage::NodeDown, "did not respond", &[]),
    (Outage::NodeDown, "voters to check in with", &[]),
    (Outage::NodeDown, "stopped in the middle of a batch", &[]),
    (
        Outage::Reading,
        "repair cannot finish",
        &["read within the period of the setting `lease`"],
    ),
];

/// The outages that the test has caused, in stepped time.
#[derive(Default)]
pub struct Outages(Vec<(Outage, Range<SystemTime>)>);

impl Outages {
    pub fn record(&mut self, outage: Outage, period: Range<SystemTime>) {
        self.0.push((outage, period.start..period.end + AFTERMATH));
    }

    /// Returns `true` if a line of a log warns of an outage that was in progress at its time.
    pub fn explain(&self, line: &str) -> Result<bool> {
        let time = line.split(' ').next().unwrap_or_default();
        let time = humantime::parse_rfc3339(time).with_context(|| format!("no time in {line}"))?;
        // The clocks step every night.
        let is_in_progress = |outage| {
            let mut periods = self.0.iter().filter(|pair| pair.0 == outage);
            outage == Outage::TimeStep || periods.any(|period| period.1.contains(&time))
        };
        Ok(EXPLAINED.iter().any(|(outage, message, reasons)| {
            let has_reason =
                reasons.is_empty() || reasons.iter().any(|reason| line.contains(reason));
            line.contains(message) && has_reason && is_in_progress(*outage)
        }))
    }
}

/// Renames the log of a stopped node, so that what it has logged so far is not checked.
pub(super) fn set_aside(node: &Node) -> Result<()> {
    Ok(fs::rename(node.log(), node.dir.join("last-release.log"))?)
}

/// Returns the errors and the unexplained warnings that the nodes have logged.
pub(super) fn violations(life: &Life, checks_warnings: bool) -> Result<Vec<String>> {
    let mut found = Vec::new();
    let mut passes = 0;
    for node in life.fleet.nodes() {
        let mut alarms = Vec::new();
        for line in fs::read_to_string(node.log())?.lines() {
            passes += u64::from(line.contains("a retention pass has ended"));
            // A count of repeated warnings follows the first of them, which is checked itself.
            let is_warning = line.contains(" WARN ") && !line.contains("telemetry::repeats");
            if line.contains(" ERROR ")
                || line.contains("was lost")
                || (checks_warnings && is_warning && !life.outages.explain(line)?)
            {
                alarms.push(format!("{} logged: {line}", node.name));
            }
        }
        found.extend(alarms.into_iter().take(MAX_REPORTED));
    }
    // A time step may interrupt a retention pass, but a run with too few passes would prove little.
    if passes * 3 < life.night {
        let nights = life.night;
        found.push(format!("only {passes} retention passes in {nights} nights"));
    }
    Ok(found)
}
