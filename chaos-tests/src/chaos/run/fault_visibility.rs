//! Visibility of faults: the status reports and metrics that nodes must give while a
//! fault lasts.
//!
//! [`TABLE`] has, for each fault, the state that the other nodes must report of its
//! victims. The reports are checked just before a step is healed, if every fault of the
//! step is in the table. The rest of a minority, and nodes that are cut off, must
//! report that there is no leader, and fail the quorum check and the push probe.
//! A missing report is entered as an event, and the run
//! goes on.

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

/// Time for a report: a node notices that its volume is full when it has to write, or
/// when it compares its blobs with what Raft has.
const LIMIT: Duration = Duration::from_secs(45);

/// Event: a node did not report a fault.
pub(super) const UNNAMED: &str = "did not name what is broken";

/// Reported state of a member.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Reported {
    /// A full volume: the member owns blobs and refuses them, for want of room.
    Full,
    /// A volume that is out of use.
    Fenced,
    /// No contact to the member.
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

/// Faults of the table whose victims run on without a majority.
const APART: &[&str] = &["isolate", "leader-alone", "zone-away"];

/// Expected reports in a step.
#[derive(Debug, PartialEq, Eq)]
struct Expected {
    /// States by member.
    said: BTreeMap<usize, Reported>,
    /// Members that run without a majority, for no other reason than that.
    apart: BTreeSet<usize>,
}

/// Checks the reports of every member that can be asked against the table. Each of them
/// must answer reads, and be ready. Returns `true` if all reports were as expected.
pub(super) fn check(fleet: &mut Fleet, hits: &[Hit<'_>]) -> Result<bool> {
    let Some(Expected { said, apart }) = expected(hits) else {
        return Ok(true);
    };
    if said.is_empty() {
        return Ok(true);
    }
    let members = fleet.members();
    let is_away = |number: &usize| said.get(number) == Some(&Reported::Down);
    let (away, left): (Vec<usize>, Vec<usize>) = members.iter().partition(|n| is_away(n));
    let no_quorum = Broken {
        no_quorum: true,
        ..Broken::default()
    };
    let names = |wanted: Reported| -> Vec<String> {
        let such = said.iter().filter(|(_, said)| **said == wanted);
        such.map(|(number, _)| fleet.node(*number).name.clone())
            .collect()
    };
    // Without a majority nobody is told of anything else.
    let broken = match left.len() > away.len() {
        true => Broken {
            down: names(Reported::Down),
            fenced: names(Reported::Fenced),
            full: names(Reported::Full),
            no_quorum: false,
        },
        false => no_quorum.clone(),
    };
    let left = left.into_iter().map(|number| (number, &broken));
    let apart = apart.into_iter().map(|number| (number, &no_quorum));
    for (number, broken) in left.chain(apart) {
        if let Err(why) = asked(fleet, number, broken) {
            let detail = json!({"node": fleet.node(number).name, "why": format!("{why:#}")});
            fleet.events().enter(UNNAMED, detail);
            // The others are not waited for as well.
            return Ok(false);
        }
        let told = json!({"node": fleet.node(number).name, "what": format!("{broken:?}")});
        fleet.events().enter("named", told);
    }
    Ok(true)
}

/// Waits until a node reports all of it, in its status and its metrics.
fn asked(fleet: &Fleet, number: usize, broken: &Broken) -> Result<()> {
    let mut last = anyhow!("it was not asked");
    let what = format!("{} to name {broken:?}", fleet.node(number).name);
    let named = until(what, LIMIT, || {
        let told = fleet.status(number).and_then(|status| {
            honesty::named(&status, broken)?;
            honesty::measured(&fleet.get(number, "/metrics")?.1, broken)?;
            let ready = fleet.get(number, "/readyz")?;
            ensure!(ready.0 == 200, "readiness is told as {ready:?}");
            match broken.no_quorum {
                true => rejects_pushes(fleet, number),
                false => Ok(()),
            }
        });
        match told {
            Ok(()) => Ok(Some(())),
            Err(hidden) => {
                last = hidden;
                Ok(None)
            }
        }
    });
    named.map_err(|error| anyhow!("{error}: {last:#}"))
}

/// Fails unless a node without a quorum tells load balancers and BuildStream so.
fn rejects_pushes(fleet: &Fleet, number: usize) -> Result<()> {
    let quorum = fleet.get(number, "/readyz/quorum")?;
    ensure!(quorum.0 == 503, "/readyz/quorum is {quorum:?}");
    let passes = fleet.passes_push_probe(number)?;
    ensure!(!passes, "it passes BuildStream's push probe");
    Ok(())
}

/// The expected reports; `None` where a fault is in no table. Of two things that hit a
/// member the worse is said.
fn expected(hits: &[Hit<'_>]) -> Option<Expected> {
    let mut said = BTreeMap::new();
    let mut apart: BTreeSet<usize> = BTreeSet::new();
    let mut otherwise: BTreeSet<usize> = BTreeSet::new();
    for hit in hits {
        let (_, kind) = TABLE.iter().find(|(fault, _)| *fault == hit.fault)?;
        for victim in hit.victims {
            let worst = said.entry(*victim).or_insert(*kind);
            *worst = (*worst).max(*kind);
        }
        match APART.contains(&hit.fault) {
            true => apart.extend(hit.victims),
            false => otherwise.extend(hit.victims),
        }
    }
    apart.retain(|number| !otherwise.contains(number));
    Some(Expected { said, apart })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::nemesis;

    #[test]
    fn the_table_knows_its_faults_and_the_worst_is_said() {
        for (number, (fault, _)) in TABLE.iter().enumerate() {
            nemesis::find(fault).unwrap();
            assert!(TABLE[..number].iter().all(|(other, _)| other != fault));
        }
        assert!(
            APART
                .iter()
                .all(|fault| TABLE.contains(&(fault, Reported::Down)))
        );
        let hit = |fault, victims| Hit { fault, victims };
        let full = hit("disk-full", &[0, 1][..]);
        let worst = expected(&[hit("kill", &[1]), full]).unwrap();
        assert_eq!(
            Vec::from_iter(worst.said),
            [(0, Reported::Full), (1, Reported::Down)]
        );
        assert!(worst.apart.is_empty());
        assert_eq!(expected(&[full, hit("churn", &[3])]), None);
        let alone = hit("isolate", &[1, 2][..]);
        let expected = expected(&[alone, hit("pause", &[1])]).unwrap();
        assert_eq!(
            Vec::from_iter(expected.apart),
            [2],
            "who sleeps says nothing"
        );
    }
}
