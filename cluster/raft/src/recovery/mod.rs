//! Recovery without a quorum: reads the state of a stopped node, and writes the Raft files of a
//! new cluster that begins with a given state (docs/design/consensus.md#recovery).
//!
//! ```text
//!   snapshot, or else state/ ─┐
//!   readable part of the log ─┼─► Salvage ─► cluster state and refs ─► seed ─► a new raft/
//!   raft/agreed ──────────────┘                       a backup file ─┘
//! ```
//!
//! Reading does not modify the node's files. Only the log and the refs that it touches are held in
//! memory.

pub(super) mod base;
mod replay;
mod seed;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    io, iter,
    path::{Path, PathBuf},
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use weir_core::{ClusterId, NodeId, disk::Disk};
use weir_metadata::{
    ClusterState,
    records::{Row, RowKey},
    refs::RefCounts,
};

use self::{base::Base, replay::Replayed};
use super::{log::salvage, state_machine::CommittedState, types::LogId};

pub use seed::{seed, seed_rows};

/// The id of the last entry in a log. Of two nodes, the one with the greater value has the newer
/// state.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct LogEnd {
    pub term: u64,
    pub index: u64,
}

impl From<Option<LogId>> for LogEnd {
    fn from(last: Option<LogId>) -> Self {
        last.map_or_else(Self::default, |last| Self {
            term: last.leader_id.term,
            index: last.index,
        })
    }
}

/// The files of a stopped node.
pub struct NodeFiles<'a> {
    pub cluster: ClusterId,
    /// The node's `raft/` directory.
    pub raft: Arc<dyn Disk>,
    /// Directories with applied state, which are used only if `raft/` is incomplete.
    pub applied: &'a [PathBuf],
    /// An empty directory for copies of the `applied` directories. It must outlive the [`Salvage`].
    pub scratch: &'a Path,
}

/// The newest state that can be read from the files of a node.
///
/// It includes entries that the node did not know to be committed, because their pushes may have
/// been acknowledged.
pub struct Salvage {
    pub state: ClusterState,
    pub voters: BTreeSet<NodeId>,
    /// The last log entry that is reflected in the refs.
    pub end: LogEnd,
    pub counts: RefCounts,
    /// One line for each damaged or missing file.
    pub damages: Vec<String>,
    /// The highest index that the node is known to have applied. With damaged files it may be
    /// greater than `end`.
    pub seen_index: u64,
    base: Base,
    changes: BTreeMap<RowKey, Option<Row>>,
}

impl Salvage {
    /// Reads and verifies the node's files. Fails if they contain no cluster state at all. Blocks.
    pub fn read(files: &NodeFiles<'_>) -> io::Result<Self> {
        let agreed = CommittedState::cached(&*files.raft)?;
        let agreed_index = agreed.as_ref().map_or(0, |agreed| agreed.index);
        let log = salvage::read(Arc::clone(&files.raft))?;
        let journal = log.damage.map(|what| format!("Raft journal: {what}"));
        let mut damages: Vec<String> = journal.into_iter().collect();
        let replay = |base: Base| Ok((Replayed::over(&base, &log.entries)?, base));

        let mut best = match Base::snapshot(Arc::clone(&files.raft)).and_then(replay) {
            Ok(found) => found,
            Err(error) if !is_damage(&error) => return Err(error),
            Err(error) => {
                damages.push(format!("Raft snapshot: {error}"));
                replay(Base::empty())?
            }
        };
        let last = log.entries.last().map_or(0, |entry| entry.log_id.index);
        if best.0.end.index < last && damages.is_empty() {
            let next = best.0.end.index + 1;
            damages.push(format!(
                "Raft: entry {next} is in no snapshot and no journal"
            ));
        }
        if !damages.is_empty() || best.0.end.index < agreed_index.max(1) {
            for (number, dir) in files.applied.iter().enumerate() {
                let copy = files.scratch.join(number.to_string());
                match Base::applied(dir, &copy).and_then(replay) {
                    Ok(found) if found.0.state.cluster != Some(files.cluster) => {}
                    Ok(found) if found.0.end > best.0.end => best = found,
                    Ok(_) => {}
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    Err(error) if !is_damage(&error) => return Err(error),
                    Err(error) => damages.push(format!("{}: {error}", dir.display())),
                }
            }
        }

        let (replayed, base) = best;
        // Use the newest cluster state: older access rules might admit someone who has since been
        // locked out.
        let newer = agreed.filter(|agreed| agreed.index > replayed.end.index);
        let state = newer.map_or(replayed.state, |agreed| agreed.state);
        if state.cluster != Some(files.cluster) {
            let what = iter::once("no cluster state can be read".to_owned()).chain(damages);
            let what = what.collect::<Vec<_>>().join("; ");
            return Err(io::Error::new(io::ErrorKind::InvalidData, what));
        }
        Ok(Self {
            state,
            voters: replayed.voters,
            end: replayed.end,
            counts: replayed.counts,
            damages,
            seen_index: replayed.end.index.max(last).max(agreed_index),
            base,
            changes: replayed.rows,
        })
    }

    /// Iterates over all refs and then all records, each in key order. Blocks.
    pub fn into_rows(self) -> io::Result<impl Iterator<Item = io::Result<(RowKey, Row)>>> {
        Ok(with_changes(self.base.rows()?, self.changes))
    }
}

/// Returns `true` if the error indicates a damaged file, rather than missing permissions, another
/// version or a resource shortage.
fn is_damage(error: &io::Error) -> bool {
    use io::ErrorKind::{PermissionDenied, Unsupported};
    !matches!(error.kind(), PermissionDenied | Unsupported) && !weir_core::disk::is_shortage(error)
}

/// Merges sorted refs with `changes`. A `Some` value adds or replaces a ref, and `None` removes it.
pub fn with_changes<K: Ord, V>(
    refs: impl Iterator<Item = io::Result<(K, V)>>,
    changes: BTreeMap<K, Option<V>>,
) -> impl Iterator<Item = io::Result<(K, V)>> {
    let mut refs = refs.peekable();
    let mut changes = changes.into_iter().peekable();
    iter::from_fn(move || {
        loop {
            let next = match refs.peek() {
                Some(Err(_)) => return refs.next(),
                Some(Ok((key, _))) => Some(key),
                None => None,
            };
            let change = changes.next_if(|(changed, _)| next.is_none_or(|key| changed <= key));
            let Some((key, row)) = change else {
                return refs.next();
            };
            refs.next_if(|old| old.as_ref().is_ok_and(|(old, _)| *old == key));
            if let Some(row) = row {
                return Some(Ok((key, row)));
            }
        }
    })
}
