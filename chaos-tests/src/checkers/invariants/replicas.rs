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
