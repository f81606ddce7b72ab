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
fn check(states: &[(&str, BTreeSet<String>)]) -> Result<()> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_item_that_is_missing_or_different_on_one_node_is_found() {
        let state = |items: &[&str]| items.iter().map(ToString::to_string).collect();
        let with_third = |third| {
            let same = ["access: 1", "ref a"];
            check(&[("n1", state(&same)), ("n2", state(&same)), ("n3", third)])
        };
        with_third(state(&["access: 1", "ref a"])).unwrap();
        let missing = with_third(state(&["access: 1"])).unwrap_err().to_string();
        assert!(missing.contains("only on n1, n2: ref a"), "{missing}");
        let other = with_third(state(&["access: 2", "ref a"])).unwrap_err();
        assert!(other.to_string().contains("only on n3: access: 2"));
    }
}
