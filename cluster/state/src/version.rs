//! Commands that depend on the [`ClusterVersion`].

pub use weir_core::types::cluster_version::{ClusterVersion, UnsupportedVersion};

use super::{ClusterState, Command, RefKey, RefValue, push::Push};

impl ClusterState {
    /// `true` if the cluster version has [`ClusterVersion::DELETION_PROOFS`].
    #[must_use]
    pub fn has_deletion_proofs(&self) -> bool {
        self.version >= ClusterVersion::DELETION_PROOFS
    }

    /// `true` if the cluster version has [`ClusterVersion::RELEASES`].
    #[must_use]
    pub fn has_releases(&self) -> bool {
        self.version >= ClusterVersion::RELEASES
    }

    /// The precondition of a command, if the cluster version has a place for it.
    pub fn precondition<T>(&self, value: T) -> Option<T> {
        (self.version >= ClusterVersion::PRECONDITIONS).then_some(value)
    }

    /// The command for a client's push. Its time is the leader's to set, if the cluster version has
    /// that.
    #[must_use]
    pub fn push(&self, keys: Vec<RefKey>, value: RefValue) -> Command {
        let now = value.pushed_at;
        match self.version >= ClusterVersion::CLUSTER_TIME {
            true => Command::PushRefs { keys, value, now },
            false => Command::SetRefs { keys, value },
        }
    }

    /// The command for a push or a copy from an upstream, in the form that the cluster version has.
    #[doc(hidden)]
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
    #[doc(hidden)]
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
