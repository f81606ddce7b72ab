//! Cluster version: what the nodes of a cluster may write to each other and to their disks.
//!
//! While a cluster is upgraded, its nodes run two versions of weir, and a node may go back to
//! the one before. So a new command, field or message is used only from the cluster version on
//! that has it. The version is part of the agreed state, and an operator raises it
//! (`weir finalize`) when no node is to go back any more. It never falls.
//!
//! Invariant: the same commands make the same state in all versions of weir. A new rule of
//! `apply()` asks for the cluster version as well.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Cluster version.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterVersion(pub u32);

/// Refusal to take part in a cluster whose version this program does not support.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "the cluster has version {cluster}, and this weir supports {oldest} to {newest}; start {which}"
)]
pub struct UnsupportedVersion {
    cluster: ClusterVersion,
    oldest: ClusterVersion,
    newest: ClusterVersion,
    which: &'static str,
}

impl ClusterVersion {
    /// That of a cluster which is not founded, or not known yet: what every version has.
    #[doc(hidden)]
    pub const ANY: Self = Self(0);
    /// The oldest that this program supports: only a new major version of weir may raise it.
    pub const OLDEST: Self = Self(1);
    /// The newest that this program supports. New clusters begin with it.
    pub const NEWEST: Self = Self(12);
    /// Retention: rules, pins and passes.
    #[doc(hidden)]
    pub const RETENTION: Self = Self(2);
    /// The action cache: removals of results.
    #[doc(hidden)]
    pub const ACTION_CACHE: Self = Self(2);
    /// Preconditions of commands: no pin on a ref that is removed or trimmed, unchanged settings.
    #[doc(hidden)]
    pub const PRECONDITIONS: Self = Self(3);
    /// Revocation of join tokens.
    #[doc(hidden)]
    pub const REVOCATION: Self = Self(3);
    /// Pushes whose time the leader sets.
    #[doc(hidden)]
    pub const CLUSTER_TIME: Self = Self(4);
    /// The running checksum of the applied log.
    #[doc(hidden)]
    pub const CHECKSUMS: Self = Self(4);
    /// Rotation of the cluster CA.
    pub const CA_ROTATION: Self = Self(5);
    /// Erasure of blobs from all disks.
    pub const BLOB_PURGES: Self = Self(5);
    /// Several named pins on a ref.
    pub const NAMED_PINS: Self = Self(6);
    /// Keys and spellings in access rules and retention rules that earlier versions reject.
    pub const RULE_SYNTAX: Self = Self(6);
    /// Compressed blobs on disk, and compressed frames between nodes.
    pub const COMPRESSION: Self = Self(7);
    /// Large blobs that are stored as chunks.
    pub const CHUNKING: Self = Self(7);
    /// Upstreams, the archive, and downloads from origins.
    pub const OUTSIDE_SOURCES: Self = Self(8);
    /// Records on which deletions rest: the revisions of pins, damaged refs, the history of the
    /// archive, and the chunks of purged blobs.
    pub const DELETION_PROOFS: Self = Self(9);
    /// Limits of rates and pins in access rules.
    pub const CALLER_LIMITS: Self = Self(10);
    /// Web identity and container credentials for the archive.
    pub const CLOUD_ROLES: Self = Self(11);
    /// Releases as records, the outcomes of builds, immutable refs, the history, and signed backups.
    pub const RELEASES: Self = Self(12);

    /// Fails unless this program supports the version.
    pub fn check(self) -> Result<(), UnsupportedVersion> {
        self.check_within(Self::OLDEST, Self::NEWEST)
    }

    /// Fails unless a program supports the version whose oldest and newest these are.
    pub fn check_within(self, oldest: Self, newest: Self) -> Result<(), UnsupportedVersion> {
        let which = match self {
            Self::ANY => return Ok(()),
            _ if self > newest => "a newer one",
            _ if self < oldest => {
                "the one that ran here before, and run `weir finalize` with it before this upgrade"
            }
            _ => return Ok(()),
        };
        Err(UnsupportedVersion {
            cluster: self,
            oldest,
            newest,
            which,
        })
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_refuses_clusters_that_are_newer_or_too_old() {
        let (oldest, newest) = (ClusterVersion(4), ClusterVersion(5));
        for version in [0, 4, 5] {
            assert_eq!(ClusterVersion(version).check_within(oldest, newest), Ok(()));
        }
        for (version, advises_finalize) in [(3, true), (6, false)] {
            let error = ClusterVersion(version)
                .check_within(oldest, newest)
                .unwrap_err();
            assert_eq!(
                (error.cluster.0, error.oldest, error.newest),
                (version, oldest, newest)
            );
            assert_eq!(error.which.contains("weir finalize"), advises_finalize);
        }
        assert!(ClusterVersion::OLDEST.check().is_ok() && ClusterVersion::NEWEST.check().is_ok());
    }
}
