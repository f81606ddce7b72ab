//! Placement of copies: each live blob has a copy on each of its owners, and on no other node.
//!
//! Source: P2 (the cluster returns to R copies by itself), P9 (a drained node holds no sole copy).
//! The expected owners come from [`oracle::placement`](crate::checkers::oracle::placement), which
//! shares no code with the cluster. It places copies in distinct zones as far as there are enough
//! zones.
//!
//! `weir fsck --list` lists the blobs of each node while the nodes are stopped. The cluster has
//! settled before that, so a surplus copy is an error.

use std::collections::{BTreeMap, HashSet};

use anyhow::{Result, bail};

use crate::{checkers::oracle::placement::Owners, workloads::load::content::Digest};

/// The maximum number of misplaced blobs that an error lists.
const MAX_LISTED: usize = 8;

/// Fails unless each live blob is on exactly its owners. `held` lists the blobs by node ID. Returns
/// the number of blobs that were checked.
pub fn check(owners: &Owners, held: &BTreeMap<u64, Vec<Digest>>, live: &[Digest]) -> Result<usize> {
    let held: BTreeMap<u64, HashSet<Digest>> = held
        .iter()
        .map(|(node, names)| (*node, names.iter().copied().collect()))
        .collect();
    let mut faults = Vec::new();
    // The empty blob is always present, but is never stored.
    let stored: Vec<&Digest> = live.iter().filter(|name| name.size > 0).collect();
    for name in &stored {
        let wanted = owners.of_hash(&name.hash);
        let has = |node: &u64| held.get(node).is_some_and(|names| names.contains(name));
        let missing: Vec<u64> = wanted.iter().filter(|node| !has(node)).copied().collect();
        let others: Vec<u64> = held
            .keys()
            .filter(|node| !wanted.contains(node) && has(node))
            .copied()
            .collect();
        if !missing.is_empty() || !others.is_empty() {
            faults.push(format!(
                "{name}: owners {wanted:x?}, missing on {missing:x?}, surplus on {others:x?}"
            ));
        }
    }
    if !faults.is_empty() {
        let listed: Vec<_> = faults.iter().take(MAX_LISTED).cloned().collect();
        bail!(
            "{} of {} blobs are misplaced\n{}",
            faults.len(),
            stored.len(),
            listed.join("\n")
        );
    }
    Ok(stored.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::oracle::placement::Place;

    #[test]
    fn missing_and_surplus_copies_are_found() {
        let place = |zone: &str| Place {
            zone: zone.into(),
            host: String::new(),
            weight: 1,
        };
        let nodes = BTreeMap::from([(1, place("a")), (2, place("b")), (3, place("c"))]);
        let owners = Owners::of(2, &nodes);
        let live: Vec<Digest> = (0..50_u8).map(|byte| Digest::of(&[byte])).collect();
        let mut held: BTreeMap<u64, Vec<Digest>> =
            BTreeMap::from([(1, vec![]), (2, vec![]), (3, vec![])]);
        for name in &live {
            for owner in owners.of_hash(&name.hash) {
                held.get_mut(owner).unwrap().push(*name);
            }
        }
        let empty = [&live[..], &[Digest::of(b"")]].concat();
        assert_eq!(check(&owners, &held, &empty).unwrap(), 50);

        let wanted = owners.of_hash(&live[0].hash);
        let other = *nodes.keys().find(|node| !wanted.contains(node)).unwrap();
        let mut more = held.clone();
        more.get_mut(&other).unwrap().push(live[0]);
        let error = check(&owners, &more, &live).unwrap_err().to_string();
        assert!(error.contains(&format!("surplus on [{other}]")), "{error}");

        let mut fewer = held;
        fewer
            .get_mut(&wanted[0])
            .unwrap()
            .retain(|name| *name != live[0]);
        let error = check(&owners, &fewer, &live).unwrap_err().to_string();
        assert!(
            error.contains(&format!("missing on [{}]", wanted[0])),
            "{error}"
        );
        assert!(error.starts_with("1 of 50"), "{error}");
    }
}
