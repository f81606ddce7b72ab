//! Timeline of a run, read from its event log: faults by kind, and how long clients had
//! to wait for each.
//!
//! ```text
//!  a leader is killed              ──► the next push that begins after it is acknowledged
//!  a node is killed                ──► the longest read of a blob at that time
//!  all lose power, and a majority  ──► a push is acknowledged
//!  has been started again
//! ```

use std::{collections::BTreeMap, fs, path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::fault_visibility::NOT_REPORTED;
use crate::{
    checkers::history::{Kind, Operation, Outcome},
    faults::nemesis::{CROWD_FAILED, NEEDED_RESTART, STALE_NODE_ACCEPTED},
};

/// Event at which the clock of the histories was started.
pub(super) const WORK_BEGINS: &str = "work begins";

/// Faults that kill the leader.
const LEADER_KILLS: [&str; 2] = ["kill-leader", "power-cut-leader"];

/// Faults that kill a single node.
const KILLS: [&str; 4] = ["kill", "kill-leader", "power-cut", "power-cut-leader"];

/// The fault that cuts the power of all nodes.
const CUT_OF_ALL: &str = "power-cut-all";

/// Time after a kill, in microseconds, within which reads count as affected by it.
const READS_AFTER: u64 = 10_000_000;

/// An entry of the event log.
struct Entry {
    at_ms: u64,
    what: String,
    detail: Value,
}

/// Faults of a run, with their times.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Timeline {
    /// Number of faults, by name.
    pub(super) faults: BTreeMap<String, u64>,
    /// Problems found during the faults and while healing them.
    pub(super) problems: Vec<String>,
    /// Times of leader kills, in microseconds on the clock of the histories.
    leader_kills: Vec<u64>,
    /// Times of all node kills, including leader kills.
    kills: Vec<u64>,
    /// Times at which a majority had been restarted after a power cut of all nodes.
    restarts: Vec<u64>,
}

/// The next event that is needed to measure a fault.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Awaited {
    Nothing,
    Kill {
        of_leader: bool,
    },
    /// The number of node starts that are still needed for a majority.
    Starts(usize),
}

impl Timeline {
    pub(super) fn read(file: &Path) -> Result<Timeline> {
        let text =
            fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
        Ok(Timeline::of(text.lines().filter_map(entry)))
    }

    fn of(entries: impl Iterator<Item = Entry>) -> Timeline {
        let mut timeline = Timeline::default();
        let mut begin_ms = None;
        let mut awaited = Awaited::Nothing;
        for Entry {
            at_ms,
            what,
            detail,
        } in entries
        {
            let at = begin_ms.and_then(|begin| at_ms.checked_sub(begin));
            let at = at.map(|after_ms| after_ms * 1000);
            match what.as_str() {
                WORK_BEGINS => begin_ms = Some(at_ms),
                "inject" => {
                    let fault = detail["fault"].as_str().unwrap_or("unknown");
                    *timeline.faults.entry(fault.to_owned()).or_default() += 1;
                    let of_leader = LEADER_KILLS.contains(&fault);
                    awaited = match fault {
                        // The real count is set by the "power cut" event, which lists the nodes.
                        CUT_OF_ALL => Awaited::Starts(usize::MAX),
                        fault if KILLS.contains(&fault) => Awaited::Kill { of_leader },
                        _ => Awaited::Nothing,
                    };
                }
                "power cut" if awaited == Awaited::Starts(usize::MAX) => {
                    let nodes = detail["nodes"].as_array().map_or(0, Vec::len);
                    awaited = Awaited::Starts(nodes / 2 + 1);
                }
                "start" => match awaited {
                    Awaited::Starts(1) => {
                        awaited = Awaited::Nothing;
                        timeline.restarts.extend(at);
                    }
                    Awaited::Starts(left) => awaited = Awaited::Starts(left - 1),
                    _ => {}
                },
                "kill" => {
                    if let Awaited::Kill { of_leader } = awaited {
                        awaited = Awaited::Nothing;
                        timeline.kills.extend(at);
                        timeline.leader_kills.extend(at.filter(|_| of_leader));
                    }
                }
                "heal" if matches!(awaited, Awaited::Kill { .. }) => awaited = Awaited::Nothing,
                found @ (NEEDED_RESTART | STALE_NODE_ACCEPTED) => {
                    let node = &detail["node"];
                    let fault = &detail["fault"];
                    timeline
                        .problems
                        .push(format!("faults: node {node} {found} after {fault}"));
                }
                CROWD_FAILED => {
                    let reason = &detail["why"];
                    timeline
                        .problems
                        .push(format!("availability: nodes {CROWD_FAILED}: {reason}"));
                }
                NOT_REPORTED => {
                    let node = &detail["node"];
                    let reason = &detail["why"];
                    timeline
                        .problems
                        .push(format!("honesty: node {node} {NOT_REPORTED}: {reason}"));
                }
                _ => {}
            }
        }
        timeline
    }

    /// Returns, for each leader kill, the milliseconds until a push that started after the kill was
    /// acknowledged.
    pub(super) fn failovers(&self, pushes: &[Operation]) -> Vec<u64> {
        let next = |kill: &u64| {
            let after = pushes.iter().filter(|op| {
                op.kind == Kind::Write && op.outcome == Outcome::Ok && op.start >= *kill
            });
            after.map(|op| (op.end - kill) / 1000).min()
        };
        self.leader_kills.iter().filter_map(next).collect()
    }

    /// Returns, for each node kill, the milliseconds of the longest read including retries. A read
    /// counts if it was in progress at the kill or soon after, and before the next kill. Kills
    /// without such a read are omitted.
    pub(super) fn read_gaps(&self, reads: &[Operation]) -> Vec<u64> {
        let longest = |(index, kill): (usize, &u64)| {
            let next = self.kills.get(index + 1).copied().unwrap_or(u64::MAX);
            let soon = next.min(kill + READS_AFTER);
            let affected = reads
                .iter()
                .filter(|read| read.end > *kill && read.start < soon);
            affected.map(|read| (read.end - read.start) / 1000).max()
        };
        self.kills.iter().enumerate().filter_map(longest).collect()
    }

    /// Returns, for each power cut of all nodes, the milliseconds from the start of the node that
    /// completed a majority until a push was acknowledged.
    pub(super) fn restarts(&self, pushes: &[Operation]) -> Vec<u64> {
        let next = |start: &u64| {
            let after = pushes.iter().filter(|op| {
                op.kind == Kind::Write && op.outcome == Outcome::Ok && op.end > *start
            });
            after.map(|op| (op.end - start) / 1000).min()
        };
        self.restarts.iter().filter_map(next).collect()
    }

    /// Fails unless a push was acknowledged within `limit` after each power cut of all nodes.
    pub(super) fn check_restarts(&self, pushes: &[Operation], limit: Duration) -> Result<()> {
        let waits = self.restarts(pushes);
        ensure!(
            waits.len() as u64 == self.faults.get(CUT_OF_ALL).copied().unwrap_or(0),
            "no push was acknowledged after the power cut"
        );
        let longest = Duration::from_millis(waits.into_iter().max().unwrap_or(0));
        ensure!(
            longest <= limit,
            "the first push after the power cut took {longest:?}, {limit:?} is the limit"
        );
        Ok(())
    }
}

fn entry(line: &str) -> Option<Entry> {
    // A killed run may have left an incomplete line.
    let mut line: Value = serde_json::from_str(line).ok()?;
    Some(Entry {
        at_ms: line["at_ms"].as_u64()?,
        what: line["what"].as_str()?.to_owned(),
        detail: line["detail"].take(),
    })
}
