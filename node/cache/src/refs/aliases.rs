//! Makes one ref of the two keys of a BuildStream 1 artifact (see [`alias`]).
//!
//! A lookup reads both keys, and a push replaces the ref where it is stored, so an artifact has one
//! row with one history and one set of pins. Converting all keys to one form would be simpler, but
//! it would rename stored refs, and so change listings.
//!
//! Earlier releases, restores and concurrent first pushes can still leave a row under each key. A
//! push then replaces both, and the patterns of commands and rules select both.

use weir_core::{Digest, Error};
use weir_metadata::{
    Ref, RefKey,
    blocks::{blocked_key, is_blocked},
    consensus::{Consensus, cluster_now},
    refs::artifact_name::alias,
};

/// A stored ref that a lookup may serve, with the key that it is stored under.
pub type Candidate = (RefKey, Ref);

/// Returns the refs under a key and its alias, in the order in which they are served.
pub fn stored(consensus: &dyn Consensus, key: &RefKey) -> Result<Vec<Candidate>, Error> {
    let Some(alias) = alias(key) else {
        let found = consensus.applied_ref(key)?;
        return Ok(Vec::from_iter(found.map(|value| (key.clone(), value))));
    };
    let now = cluster_now(consensus);
    let mut rows = Vec::new();
    for key in [key.clone(), alias] {
        // A value that was reverted under one key is not served from a row under the other.
        if let Some(found) = consensus.applied_ref(&key)?
            && (found.is_pinned_at(now) || !is_blocked(consensus, &key, found.value.digest)?)
        {
            rows.push((key, found));
        }
    }
    rows.sort_by_key(|(_, found)| !found.is_pinned_at(now));
    Ok(rows)
}

/// Returns the keys that a push of `target` has to name in place of those that the client sent.
pub(crate) async fn pushed_keys(
    consensus: &dyn Consensus,
    keys: Vec<RefKey>,
    target: Digest,
) -> Result<Vec<RefKey>, Error> {
    if keys.iter().all(|key| alias(key).is_none()) {
        return Ok(keys);
    }
    // A node that lags would create a second row, which no pin or block of the first protects.
    consensus.barrier().await?;
    let mut pushed = Vec::new();
    for key in keys {
        // The state machine sees a block only under the key that the push names.
        if let Some(blocked) = blocked_key(consensus, &key, target)? {
            pushed.push(blocked);
            continue;
        }
        let count = pushed.len();
        let alias = alias(&key);
        for key in [Some(key.clone()), alias].into_iter().flatten() {
            pushed.extend(consensus.applied_ref(&key)?.map(|_| key));
        }
        if pushed.len() == count {
            pushed.push(key);
        }
    }
    Ok(pushed)
}
