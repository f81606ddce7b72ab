//! The cluster version, which determines the formats that nodes may send to each other and write to
//! disk.
//!
//! During an upgrade the nodes run two versions of weir, and a node may be rolled back. A new
//! command, field or message is therefore used only once the cluster version includes it. The
//! version is part of the agreed state. It is raised when an upgrade is finalized, and never
//! decreases. A node operates at this release's version and at its predecessor's, and migrates a
//! cluster of an earlier version when it starts.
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
#[error("the cluster has version {cluster}, and this weir supports {supported}; start {which}")]
pub struct UnsupportedVersion {
    cluster: ClusterVersion,
    supported: String,
    which: &'static str,
}

impl ClusterVersion {
    /// The version of a cluster that is not yet created or not yet known. Every release accepts it.
    pub const ANY: Self = Self(0);
    /// The version of the previous release, and the oldest at which a node serves clients.
    pub const PREVIOUS: Self = Self(15);
    /// The version of this release, at which new clusters start. In it, the access rules alone decide
    /// who gets in and can grant `monitor`, and a node without a quorum serves only by choice.
    pub const NEWEST: Self = Self(16);

    /// Returns `true` once no node can run the previous release any more.
    #[must_use]
    pub fn is_finalized(self) -> bool {
        self >= Self::NEWEST
    }

    /// Fails if only a later release can read data of this version.
    pub fn check(self) -> Result<(), UnsupportedVersion> {
        self.check_within(Self::ANY, Self::NEWEST)
    }

    /// Fails unless this version is in the supported range `oldest..=newest`.
    pub fn check_within(self, oldest: Self, newest: Self) -> Result<(), UnsupportedVersion> {
        let (supported, which) = match self {
            Self::ANY => return Ok(()),
            _ if self > newest => (format!("at most {newest}"), "a newer one"),
            _ if self < oldest => (format!("at least {oldest}"), "the one that its nodes run"),
            _ => return Ok(()),
        };
        Err(UnsupportedVersion {
            cluster: self,
            supported,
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
        let oldest = ClusterVersion(4);
        let newest = ClusterVersion(5);
        for version in [0, 4, 5] {
            assert_eq!(ClusterVersion(version).check_within(oldest, newest), Ok(()));
        }
        for (version, limit) in [(3, "at least 4"), (6, "at most 5")] {
            let error = ClusterVersion(version).check_within(oldest, newest);
            assert_eq!(error.unwrap_err().supported, limit);
        }
        assert!(ClusterVersion(1).check().is_ok() && ClusterVersion::NEWEST.check().is_ok());
    }
}
