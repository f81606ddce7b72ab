//! The history: a bounded log of replaced and removed refs, pins, and administrative changes.
//!
//! An entry is written atomically with its change, so every node has the same history, even after a
//! crash. The log is divided into [`Lane`]s, each of which discards only its own oldest entries.
//! Creating a ref writes no entry, because the ref itself records who pushed it.

mod describe;
mod log;
pub mod reader;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use weir_core::Digest;

pub use self::describe::describe;
use crate::{ClusterState, Command, Pin, PinId, Ref, RefKey, push::DropReason};

/// Maximum length of each text in a [`Description`], in bytes. Longer texts are truncated.
pub(crate) const MAX_DESCRIPTION_BYTES: usize = 32 << 10;

/// Time for which the old value of a retained ref can still be pulled after a push has replaced it.
pub const REPLACED_VALUE_SECONDS: u64 = 7 * 24 * 3_600;

/// The start of the reason for removing a push that raced with a purge. The blob's digest follows.
pub const CONTAINS_PURGED_BLOB: &str = "it contains the purged blob";

/// A category of history entries with its own size limit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Lane {
    /// Changes to rules, settings, members and anything else that is not a ref or a pin.
    Admin,
    /// Refs and pins that operators have changed.
    Operators,
    /// Pins that clients have changed.
    ClientPins,
    /// Pushes that replaced a successful artifact that was retained by a rule or archived.
    Retained,
    /// Pushes that replaced a value, other than those in the `Retained` lane.
    Pushes,
    /// Pushes that were acknowledged but not applied.
    Dropped,
    /// Refs that the cluster removed automatically, usually after their blobs were evicted.
    Cleanup,
}

/// The identity and network address of the caller that made a change.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Author {
    /// The caller's [stored identity](crate::identity), or empty for changes that the cluster made
    /// itself.
    pub identity: String,
    pub address: String,
}

/// One change recorded in the history.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Entry {
    /// The entry's sequence number across all lanes, starting at 1.
    pub id: u64,
    /// The log index of the command. It is meaningless after a restore from a backup.
    pub revision: u64,
    /// The cluster time of the change, in Unix seconds.
    pub at: u64,
    pub author: Author,
    pub event: Event,
}

/// The change that a history entry records.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Event {
    /// A ref was replaced or removed. Both values are without pins, and `why` is empty for a push.
    Ref {
        key: RefKey,
        old: Option<Box<Ref>>,
        new: Option<Box<Ref>>,
        why: String,
    },
    /// A push was acknowledged but not applied.
    Dropped {
        key: RefKey,
        kept: Option<Digest>,
        pushed: Digest,
        reason: DropReason,
    },
    /// A pin was added, changed or removed. `refs` lists the affected refs with their targets at
    /// that time.
    Pins {
        id: PinId,
        old: Option<Pin>,
        new: Option<Pin>,
        refs: Vec<(RefKey, Digest)>,
    },
    Admin(Description),
}

/// A human-readable description of an administrative change, without secrets. The proposer writes
/// it, so that the wording can change between releases without making nodes diverge.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Description {
    pub subject: String,
    pub old: String,
    pub new: String,
}

/// The range of entries that each lane of the history contains.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HistoryIndex {
    /// The id of the newest entry.
    pub last_id: u64,
    pub lanes: BTreeMap<Lane, LaneBounds>,
}

/// The extent of one lane, whose entries have the positions `discarded + 1..=written`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LaneBounds {
    pub discarded: u64,
    pub written: u64,
    pub bytes: u64,
    /// The time of the newest entry that was discarded.
    pub discarded_until: Option<u64>,
}

/// Returns the part of the reason for a change of a ref that a viewer may read. Only administrators
/// see what follows a colon, such as an operator's address, or the digest of a purged blob.
#[must_use]
pub fn visible_reason(why: &str, is_admin: bool) -> &str {
    match why {
        _ if is_admin => why,
        _ if why.starts_with(CONTAINS_PURGED_BLOB) => "it contains a purged blob",
        _ => why.split(':').next().unwrap_or_default(),
    }
}

impl Lane {
    pub const ALL: [Self; 7] = [
        Self::Admin,
        Self::Operators,
        Self::ClientPins,
        Self::Retained,
        Self::Pushes,
        Self::Dropped,
        Self::Cleanup,
    ];

    /// Returns the lane's size limit. Every snapshot and backup contains the history, and 16 MiB
    /// holds about 25,000 replaced artifacts. Changing a limit requires a new cluster version.
    #[must_use]
    pub fn max_bytes(self) -> u64 {
        match self {
            Self::Operators | Self::Retained | Self::Pushes => 16 << 20,
            Self::Admin | Self::ClientPins => 8 << 20,
            Self::Dropped | Self::Cleanup => 2 << 20,
        }
    }

    /// Returns `true` if builds fill this lane, and not the decisions of people.
    fn is_routine(self) -> bool {
        matches!(
            self,
            Self::Retained | Self::Pushes | Self::Dropped | Self::Cleanup
        )
    }
}

impl Author {
    /// Returns `true` if the cluster made the change itself, rather than for a caller.
    #[must_use]
    pub fn is_cluster(&self) -> bool {
        self.identity.is_empty()
    }
}

impl ClusterState {
    /// Wraps a command so that the history records it with its author. Returns the command
    /// unchanged if it already has an author, or if it needs no entry.
    #[must_use]
    pub fn attributed(&self, command: Command, author: Author, now: u64) -> Command {
        let description = match &command {
            Command::Recorded { .. } | Command::Publish(_) => return command,
            Command::Superseded(_)
            | Command::RemoveRefs { .. }
            | Command::ReplaceRefs { .. }
            | Command::AddPin { .. }
            | Command::RemovePin { .. } => None,
            other => match describe(self, other) {
                None => return command,
                description => description,
            },
        };
        Command::Recorded {
            author,
            at: now,
            description,
            command: Box::new(command),
        }
    }
}
