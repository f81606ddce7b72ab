//! The history: a bounded log of replaced and removed refs, pins, and administrative changes.
//!
//! An entry is written in the same step as its change, so every node has the same history, and no
//! crash separates the two. The log is divided into [`Lane`]s, each of which discards only its own
//! oldest entries. Creating a ref writes no entry, because the ref itself says who pushed it.

mod describe;
mod log;
pub mod reader;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use weir_core::Digest;

pub use self::describe::describe;
use crate::{ClusterState, ClusterVersion, Command, Pin, PinId, Ref, RefKey, push::DropReason};

/// The longest text in a [`Description`], in bytes. Longer ones are truncated.
pub const MAX_DESCRIPTION_BYTES: usize = 32 << 10;

/// For how long the old value of a retained ref stays pullable after a push has replaced it.
pub const REPLACED_VALUE_SECONDS: u64 = 7 * 24 * 3_600;

/// A part of the history with a size limit of its own.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Lane {
    /// Changes of rules, settings, members and all else that is not a ref or a pin.
    Admin,
    /// Refs and pins that operators have changed.
    Operators,
    /// Pins that clients have changed.
    ClientPins,
    /// Pushes that replaced a good artifact that a rule retained, or that was archived.
    Retained,
    /// Other pushes that replaced a value.
    Pushes,
    /// Pushes that were acknowledged and dropped.
    Dropped,
    /// Refs that the cluster has removed by itself, mostly after their blobs were evicted.
    Cleanup,
}

/// Who made a change, and from where.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Author {
    /// The [stored identity](crate::identity). It is empty for the cluster's own work.
    pub identity: String,
    pub address: String,
}

/// One change.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Entry {
    /// The place of the entry in the order of all lanes, from 1.
    pub id: u64,
    /// The log index of the command. It means nothing after a restore from a backup.
    pub revision: u64,
    /// The cluster time, as a Unix second.
    pub at: u64,
    pub author: Author,
    pub event: Event,
}

/// What has changed.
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
    /// A push was acknowledged and dropped.
    Dropped {
        key: RefKey,
        kept: Option<Digest>,
        pushed: Digest,
        reason: DropReason,
    },
    /// One pin was added, changed or removed on these refs, which had these targets.
    Pins {
        id: PinId,
        old: Option<Pin>,
        new: Option<Pin>,
        refs: Vec<(RefKey, Digest)>,
    },
    Admin(Description),
}

/// An administrative change, for people. The proposer writes it, so that its wording can change
/// between releases without making nodes disagree. It contains no secret.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Description {
    pub subject: String,
    pub old: String,
    pub new: String,
}

/// The bounds of the history.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HistoryIndex {
    /// The id of the newest entry.
    pub last_id: u64,
    pub lanes: BTreeMap<Lane, LaneBounds>,
}

/// The entries of a lane have the positions `discarded + 1..=written`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LaneBounds {
    pub discarded: u64,
    pub written: u64,
    pub bytes: u64,
    /// The time of the newest entry that was discarded.
    pub discarded_until: Option<u64>,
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

    /// The size limit. Every snapshot and backup contains the history, and 16 MiB hold about 25,000
    /// replaced artifacts. Changing a limit needs a new cluster version.
    #[must_use]
    pub fn max_bytes(self) -> u64 {
        match self {
            Self::Operators | Self::Retained | Self::Pushes => 16 << 20,
            Self::Admin | Self::ClientPins => 8 << 20,
            Self::Dropped | Self::Cleanup => 2 << 20,
        }
    }
}

impl Author {
    /// `true` if the cluster has made the change by itself.
    #[must_use]
    pub fn is_cluster(&self) -> bool {
        self.identity.is_empty()
    }
}

impl Command {
    /// `true` if it raises the cluster version to one with a history. All nodes support that version
    /// by then, so this command can be the first entry.
    pub(crate) fn enables_history(&self) -> bool {
        matches!(self, Self::RaiseVersion { version } if *version >= ClusterVersion::RELEASES)
    }
}

impl ClusterState {
    /// Wraps a command so that the history records it under an author. It stays as it is if it has
    /// an author already, if it is not worth an entry, or if the cluster version has no history.
    #[must_use]
    pub fn attributed(&self, command: Command, author: Author, now: u64) -> Command {
        let description = match &command {
            _ if !self.has_releases() && !command.enables_history() => return command,
            Command::Recorded { .. } | Command::Publish(_) => return command,
            Command::SetRefs { .. }
            | Command::PushRefs { .. }
            | Command::MirrorRefs { .. }
            | Command::RemoveRefs { .. }
            | Command::ReplaceRefs { .. }
            | Command::PinRefs { .. }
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
