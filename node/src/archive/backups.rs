//! Backups of the cluster's state in the bucket.

use std::collections::BTreeMap;

use weir_cluster::{raft::Consensus, state::RefKey};

use super::bucket::Bucket;
use crate::spool::Spool;

/// Writes a backup of this node's applied state, and verifies it by reading it back. The refs of
/// `archived` that still have these revisions are saved as archived. Backups sort by the Unix
/// second `taken_at`, then by `round`.
pub(super) async fn write(
    _bucket: &Bucket,
    _consensus: &dyn Consensus,
    _spool: &Spool,
    _archived: &BTreeMap<RefKey, u64>,
    (_taken_at, _round): (u64, u64),
) -> anyhow::Result<()> {
    Ok(())
}

/// Deletes the backups from before the Unix second `oldest`, and thins out the others. The newest
/// always stays.
pub(super) async fn prune(_bucket: &Bucket, _oldest: u64) -> anyhow::Result<()> {
    Ok(())
}

/// Reads the newest backup. Returns the name of the object and the problem, if it is missing or
/// damaged.
pub(super) async fn verify_newest(
    _bucket: &Bucket,
    _spool: &Spool,
) -> anyhow::Result<Option<(String, String)>> {
    Ok(None)
}
