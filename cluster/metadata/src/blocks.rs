//! Blocks: the values that a revert bars from returning under their keys
//! (docs/design/retention.md#reverts).
//!
//! A revert writes one record for each instance in which it finds a bad value. If no other writer
//! had pushed that value first, it also writes a record for all instances, whose key has the
//! instance name `/`.
//!
//! The second record cannot replace the first. A revert leaves a value that others have pinned, and
//! a restore has to bring such a release back, although the value is blocked in another instance.

use std::iter;

use weir_core::{Digest, Error, Keyspace};

use crate::{
    ClusterState, Ref, RefKey,
    consensus::Consensus,
    records::{Record, RecordKey},
    refs::artifact_name::alias,
};

/// The instance name in a block that holds everywhere. No client can use it, because its segments
/// are empty.
const ALL_INSTANCES: &str = "/";

/// Returns the key and the target of a block that holds in every instance, including isolated ones.
#[must_use]
pub fn in_all_instances(key: &RefKey, target: Digest) -> (RefKey, Digest) {
    let key = RefKey {
        instance: ALL_INSTANCES.into(),
        ..key.clone()
    };
    let space = Keyspace::SHARED.hashed_by(target.space.function);
    (key, target.within(space))
}

/// Returns `true` if this is the key of a block that holds in every instance.
#[must_use]
pub fn is_for_all_instances(key: &RefKey) -> bool {
    key.instance == ALL_INSTANCES
}

/// Returns `true` if a push of `target` under `key` is blocked in this node's applied state.
pub fn is_blocked(consensus: &dyn Consensus, key: &RefKey, target: Digest) -> Result<bool, Error> {
    Ok(blocked_key(consensus, key, target)?.is_some())
}

/// Returns `key` or its [`alias`], whichever `target` is blocked under in this node's applied state.
pub fn blocked_key(
    consensus: &dyn Consensus,
    key: &RefKey,
    target: Digest,
) -> Result<Option<RefKey>, Error> {
    let state = consensus.state().borrow().clone();
    for key in iter::once(key).chain(&alias(key)) {
        if is_blocked_in(&state, |key| consensus.applied_record(key), key, target)? {
            return Ok(Some(key.clone()));
        }
    }
    Ok(None)
}

/// Returns `true` if a block keeps a saved ref from being restored. A pinned ref is subject only to
/// the blocks of its own instance.
pub fn bars_restore(consensus: &dyn Consensus, key: &RefKey, saved: &Ref) -> Result<bool, Error> {
    let target = saved.value.digest;
    if saved.has_pins() {
        is_blocked_exactly(consensus, key, target)
    } else {
        is_blocked(consensus, key, target)
    }
}

/// Returns `true` if there is a block with exactly this key, whatever holds for all instances.
pub fn is_blocked_exactly(
    consensus: &dyn Consensus,
    key: &RefKey,
    target: Digest,
) -> Result<bool, Error> {
    let block = RecordKey::Block(key.clone(), target);
    Ok(consensus.applied_record(&block)?.is_some())
}

/// Like [`is_blocked`], for the records that `record` reads, and without the alias of the key.
pub(crate) fn is_blocked_in(
    state: &ClusterState,
    record: impl Fn(&RecordKey) -> Result<Option<Record>, Error>,
    key: &RefKey,
    target: Digest,
) -> Result<bool, Error> {
    let exists =
        |(key, target)| record(&RecordKey::Block(key, target)).map(|record| record.is_some());
    Ok(state.blocks > 0
        && (exists((key.clone(), target))? || exists(in_all_instances(key, target))?))
}
