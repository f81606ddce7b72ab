//! Construction and validation of commands whose form depends on the [`ClusterVersion`].

pub use weir_core::types::cluster_version::{ClusterVersion, UnsupportedVersion};

use super::{ClusterState, Command, RefKey, RefValue, push::Push};

impl ClusterState {
    /// Returns `true` if the cluster version is at least [`ClusterVersion::DELETION_PROOFS`].
    #[must_use]
    pub fn has_deletion_proofs(&self) -> bool {
        self.version >= ClusterVersion::DELETION_PROOFS
    }

    /// Returns `true` if the cluster version is at least [`ClusterVersion::RELEASES`].
    #[must_use]
    pub fn has_releases(&self) -> bool {
        self.version >= ClusterVersion::RELEASES
    }

    /// Returns `true` if the cluster version is at least [`ClusterVersion::TEAMS`].
    #[must_use]
    pub fn has_teams(&self) -> bool {
        self.version >= ClusterVersion::TEAMS
    }

    /// Returns `true` if the cluster version is at least [`ClusterVersion::REF_PROTECTION`].
    #[must_use]
    pub fn has_ref_protection(&self) -> bool {
        self.version >= ClusterVersion::REF_PROTECTION
    }

    /// Returns `value` for use as a command's precondition, or `None` if the cluster version does
    /// not support preconditions.
    pub fn precondition<T>(&self, value: T) -> Option<T> {
        (self.version >= ClusterVersion::PRECONDITIONS).then_some(value)
    }

    /// Builds the command for a client's push. The leader sets the push time if the cluster version
    /// supports that.
    #[must_use]
    pub fn push(&self, keys: Vec<RefKey>, value: RefValue) -> Command {
        let now = value.pushed_at;
        match self.version >= ClusterVersion::CLUSTER_TIME {
            true => Command::PushRefs { keys, value, now },
            false => Command::SetRefs { keys, value },
        }
    }

    /// Builds the command for a push or a copy from an upstream, in the form that the cluster
    /// version supports.
    #[must_use]
    pub fn publishing(&self, push: Push) -> Command {
        if self.has_releases() {
            return Command::Publish(push);
        }
        let Push {
            names, value, now, ..
        } = push;
        let keys = names.into_iter().map(|name| name.key).collect();
        match value.upstream() {
            Some(_) => Command::MirrorRefs { keys, value, now },
            None => self.push(keys, value),
        }
    }

    /// Fails with the reason if a command needs a newer cluster version.
    pub fn check_version(&self, command: &Command) -> Result<(), String> {
        let needed = command.needs();
        if needed <= self.version {
            return Ok(());
        }
        Err(format!(
            "this needs cluster version {needed}, and the cluster has {}: when all nodes run the \
             new weir, and you will not downgrade, run `weir finalize`",
            self.version
        ))
    }
}
