//! The cluster version, which determines the formats that nodes may send to each other and write to
//! disk.
//!
//! During an upgrade the nodes run two versions of weir, and a node may be rolled back. A new
//! command, field or message is therefore used only once the cluster version includes it. The
//! version is part of the agreed state. An operator raises it with `weir finalize` when rollback is
//! no longer needed, and it never decreases.
//!
//! Invariant: the same commands produce the same state in all versions of weir. A new rule in
//! `apply()` must therefore depend on the cluster version too.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The number that selects which formats and features the nodes of a cluster may use.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterVersion(pub u32);

/// Error for a cluster version that this program does not support.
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
    /// The version of a cluster that is not yet created or not yet known. Every release accepts it.
    pub const ANY: Self = Self(0);
    /// The oldest cluster version that this program supports. Only a new major release of weir may
    /// raise it.
    pub const OLDEST: Self = Self(1);
    /// The newest cluster version that this program supports. New clusters start at this version.
    pub const NEWEST: Self = Self(16);
    /// First version with retention rules, pins and passes.
    pub const RETENTION: Self = Self(2);
    /// First version with the action cache and purges of its results.
    pub const ACTION_CACHE: Self = Self(2);
    /// First version with preconditions on commands: that a ref to be removed or trimmed is not
    /// pinned, and that the settings are unchanged.
    pub const PRECONDITIONS: Self = Self(3);
    /// First version in which join tokens can be revoked.
    pub const REVOCATION: Self = Self(3);
    /// First version in which the leader sets the timestamp of a push.
    pub const CLUSTER_TIME: Self = Self(4);
    /// First version with a running checksum of the applied log.
    pub const CHECKSUMS: Self = Self(4);
    /// First version in which the cluster CA can be rotated.
    pub const CA_ROTATION: Self = Self(5);
    /// First version in which blobs can be erased from all disks.
    pub const BLOB_PURGES: Self = Self(5);
    /// First version that allows several named pins on a ref.
    pub const NAMED_PINS: Self = Self(6);
    /// First version with the extended syntax of access and retention rules, which earlier versions
    /// reject.
    pub const RULE_SYNTAX: Self = Self(6);
    /// First version with compressed blobs on disk and compressed frames between nodes.
    pub const COMPRESSION: Self = Self(7);
    /// First version that stores large blobs as chunks.
    pub const CHUNKING: Self = Self(7);
    /// First version with upstreams, the archive, and downloads from origins.
    pub const OUTSIDE_SOURCES: Self = Self(8);
    /// First version with the records that make deletions safe: the revisions of pins, damaged
    /// refs, the history of the archive, and the chunks of purged blobs.
    pub const DELETION_PROOFS: Self = Self(9);
    /// First version with rate limits and pin limits in access rules.
    pub const CALLER_LIMITS: Self = Self(10);
    /// First version with web identity and container credentials for the archive.
    pub const CLOUD_ROLES: Self = Self(11);
    /// First version with release records, build outcomes, immutable refs, the change history, and
    /// signed backups.
    pub const RELEASES: Self = Self(12);
    /// First version with client tokens outside the access rules, sign-in, claims, fallbacks and
    /// the build reserve.
    pub const TEAMS: Self = Self(13);
    /// First version in which nodes forget the request IDs of proposals that nobody can resend.
    pub const REQUEST_EXPIRY: Self = Self(14);
    /// First version in which what protects a ref holds across instances and keys: a revert's
    /// blocks apply in every instance, and a failed build takes no weak key from a successful one.
    pub const REF_PROTECTION: Self = Self(15);

    /// First version in which the access rules alone decide who gets in, and in which they can
    /// grant the permission `monitor`.
    pub const PRIVATE_BY_DEFAULT: Self = Self(16);
    /// First version in which reads without a quorum are a choice, which the settings record.
    pub const CONFIRMED_READS: Self = Self(16);

    /// Fails unless this program supports the version.
    pub fn check(self) -> Result<(), UnsupportedVersion> {
        self.check_within(Self::OLDEST, Self::NEWEST)
    }

    /// Fails unless this version is in the supported range `oldest..=newest`.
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
