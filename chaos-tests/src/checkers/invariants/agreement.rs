//! Agreement: all members have applied the same refs, pins, settings and rules.
//!
//! Source: nodes never disagree silently. The check reads each node's own state through its admin
//! port, and does not rely on the checksums that nodes compare among themselves.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Result, ensure};

use crate::harness::{fleet::Fleet, wait::eventually};

/// The maximum number of differences that an error lists.
const MAX_LISTED: usize = 6;

/// Waits until all members have the same state. The state must not change in the meantime.
pub fn wait(fleet: &Fleet, limit: Duration) -> Result<()> {
    eventually("all nodes to have the same state", limit, || {
        let states = fleet.members().into_iter().map(|number| {
            let name = fleet.node(number).name.as_str();
            Ok((name, fleet.applied_state(number)?))
        });
        check(&states.collect::<Result<Vec<_>>>()?)
    })
}

/// Fails unless all states are equal. Each state is paired with the name of its node.
pub fn check(states: &[(&str, BTreeSet<String>)]) -> Result<()> {
    let items: BTreeSet<_> = states.iter().flat_map(|(_, state)| state).collect();
    let differences = items.into_iter().filter_map(|item| {
        let holders = states.iter().filter(|(_, state)| state.contains(item));
        let names: Vec<_> = holders.map(|(name, _)| *name).collect();
        (names.len() < states.len()).then(|| format!("only on {}: {item}", names.join(", ")))
    });
    let differences: Vec<_> = differences.collect();
    let count = differences.len();
    let listed = differences[..count.min(MAX_LISTED)].join("\n");
    ensure!(count == 0, "{count} items differ\n{listed}");
    Ok(())
}
