//! Checks that nodes report an active fault in their status and metrics.
//!
//! [`TABLE`] lists, for each fault, the state that the other nodes must report for its victims. The
//! reports are checked just before a step is healed, if every fault of the step is in the table.
//! Nodes that are cut off or left in a minority must report that there is no leader, and must fail
//! the quorum check and the push probe. A missing report is logged as an event, and the run
//! continues.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Result, anyhow, ensure};
use serde_json::json;

use crate::{
    checkers::invariants::honesty::{self, Broken},
    faults::nemesis::Hit,
    harness::{fleet::Fleet, wait::until},
};

/// Timeout for a report. A node notices that its volume is full only when it has to write, or when
/// it compares its blobs with the Raft state.
const REPORT_TIMEOUT: Duration = Duration::from_secs(45);

/// Name of the event that is logged when a node does not report a fault.
pub(super) const NOT_REPORTED: &str = "did not name what is broken";

/// Reported state of a member.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Reported {
    /// The member owns blobs but rejects them, because its volume is full.
    Full,
    /// The member's volume is out of use.
    Fenced,
    /// The member is unreachable.
    Down,
}

/// Reported states of the victims, by fault.
const TABLE: &[(&str, Reported)] = &[
    ("kill", Reported::Down),
    ("kill-leader", Reported::Down),
    ("majority-down", Reported::Down),
    ("stop", Reported::Down),
    ("stop-leader", Reported::Down),
    ("power-cut", Reported::Down),
    ("power-cut-leader", Reported::Down),
    ("torn-cut", Reported::Down),
    ("zone-loss", Reported::Down),
    ("pause", Reported::Down),
    ("pause-leader", Reported::Down),
    ("isolate", Reported::Down),
    ("leader-alone", Reported::Down),
    ("zone-away", Reported::Down),
    ("deaf", Reported::Down),
    ("deaf-leader", Reported::Down),
    ("mute", Reported::Down),
    ("mute-leader", Reported::Down),
    ("read-only", Reported::Fenced),
    ("vanish", Reported::Fenced),
    ("write-errors", Reported::Fenced),
    ("sync-errors", Reported::Fenced),
    ("disk-full", Reported::Full),
    ("inodes-full", Reported::Full),
];

/// The faults in the table whose victims keep running without a majority.
const ISOLATING_FAULTS: &[&str] = &["isolate", "leader-alone", "zone-away"];

/// Expected reports in a step.
#[derive(Debug, PartialEq, Eq)]
struct Expected {
    /// States by member.
    states: BTreeMap<usize, Reported>,
    /// Members that are cut off from the majority and have no other fault.
    isolated: BTreeSet<usize>,
}

/// Checks the reports of every reachable member against the table. Each of these members must serve
/// reads and be ready. Returns `true` if all reports were as expected.
pub(super) fn check(fleet: &mut Fleet, hits: &[Hit<'_>]) -> Result<bool> {
    let Some(Expected { states, isolated }) = expected(hits) else {
        return Ok(true);
    };
    if states.is_empty() {
        return Ok(true);
    }
    let members = fleet.members();
    let is_away = |number: &usize| states.get(number) == Some(&Reported::Down);
    let (away, left): (Vec<usize>, Vec<usize>) = members.iter().partition(|n| is_away(n));
    let no_quorum = Broken {
        no_quorum: true,
        ..Broken::default()
    };
    let names = |wanted: Reported| -> Vec<String> {
        let matching = states.iter().filter(|(_, states)| **states == wanted);
        matching
            .map(|(number, _)| fleet.node(*number).name.clone())
            .collect()
    };
    // Without a majority, nodes are only expected to report the missing quorum.
    let broken = if left.len() > away.len() {
        Broken {
            down: names(Reported::Down),
            fenced: names(Reported::Fenced),
            full: names(Reported::Full),
            no_quorum: false,
        }
    } else {
        no_quorum.clone()
    };
    let left = left.into_iter().map(|number| (number, &broken));
    let isolated = isolated.into_iter().map(|number| (number, &no_quorum));
    for (number, broken) in left.chain(isolated) {
        if let Err(reason) = wait_for_report(fleet, number, broken) {
            let detail = json!({"node": fleet.node(number).name, "why": format!("{reason:#}")});
            fleet.events().enter(NOT_REPORTED, detail);
            // Do not wait for the remaining nodes to time out too.
            return Ok(false);
        }
        let reported = json!({"node": fleet.node(number).name, "what": format!("{broken:?}")});
        fleet.events().enter("named", reported);
    }
    Ok(true)
}

/// Waits until a node reports everything in `broken`, in both its status and its metrics.
fn wait_for_report(fleet: &Fleet, number: usize, broken: &Broken) -> Result<()> {
    let mut last = anyhow!("the node was not queried");
    let what = format!("{} to name {broken:?}", fleet.node(number).name);
    let named = until(what, REPORT_TIMEOUT, || {
        let reported = fleet.status(number).and_then(|status| {
            honesty::check_status(&status, broken)?;
            honesty::check_metrics(&fleet.get(number, "/metrics")?.1, broken)?;
            let ready = fleet.get(number, "/readyz")?;
            ensure!(ready.0 == 200, "/readyz is {ready:?}");
            if broken.no_quorum {
                rejects_pushes(fleet, number)
            } else {
                Ok(())
            }
        });
        match reported {
            Ok(()) => Ok(Some(())),
            Err(error) => {
                last = error;
                Ok(None)
            }
        }
    });
    named.map_err(|error| anyhow!("{error}: {last:#}"))
}

/// Fails unless a node reports its missing quorum to load balancers and to BuildStream.
fn rejects_pushes(fleet: &Fleet, number: usize) -> Result<()> {
    let quorum = fleet.get(number, "/readyz/quorum")?;
    ensure!(quorum.0 == 503, "/readyz/quorum is {quorum:?}");
    let passes = fleet.passes_push_probe(number)?;
    ensure!(!passes, "it passes BuildStream's push probe");
    Ok(())
}

/// Returns the expected reports, or `None` if a fault is not in the table. If two faults hit one
/// member, the more severe state is expected.
fn expected(hits: &[Hit<'_>]) -> Option<Expected> {
    let mut states = BTreeMap::new();
    let mut isolated: BTreeSet<usize> = BTreeSet::new();
    let mut otherwise: BTreeSet<usize> = BTreeSet::new();
    for hit in hits {
        let (_, kind) = TABLE.iter().find(|(fault, _)| *fault == hit.fault)?;
        for victim in hit.victims {
            let worst = states.entry(*victim).or_insert(*kind);
            *worst = (*worst).max(*kind);
        }
        if ISOLATING_FAULTS.contains(&hit.fault) {
            isolated.extend(hit.victims)
        } else {
            otherwise.extend(hit.victims)
        }
    }
    isolated.retain(|number| !otherwise.contains(number));
    Some(Expected { states, isolated })
}
