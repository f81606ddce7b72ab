//! Changes of cluster settings and access rules.

use tonic::Status;
use weir_cluster::{
    retention,
    state::{ClusterState, Command, Settings},
};
use weir_proto::cluster::Rules;

use super::Admin;
use crate::{access::Access, status::duration_text};

impl Admin {
    /// Changes the settings given as `name=value`, all in one step; the others stay.
    pub(super) async fn change_settings(&self, pairs: &[String]) -> Result<String, Status> {
        let state = self.fresh_state().await?;
        let settings = changed(&state, pairs)?;
        if settings == state.settings {
            return Ok("nothing changes: the settings have these values already".into());
        }
        let mut said = differences(&state.settings, &settings);
        if settings.lease_seconds < state.settings.lease_seconds {
            // Stores grant a quarter more than the setting, so that they renew less often.
            let longest = u64::from(state.settings.lease_seconds) * 5 / 4;
            said += &format!(
                "; leases already granted keep their length, so a full store may need up to {} \
                 to gain space",
                duration_text(longest)
            );
        }
        let moves = settings.replicas != state.settings.replicas && !state.epochs.is_empty();
        let replaces = state.precondition(Box::new(state.settings.clone()));
        self.propose(Command::ChangeSettings { settings, replaces })
            .await?;
        Ok(if moves {
            format!("{said}; a new epoch begins and blobs move, see `weir status`")
        } else {
            said
        })
    }

    /// Replaces the access rules, if they can be read and nobody else has changed them.
    pub(super) async fn set_access(&self, rules: Rules) -> Result<String, Status> {
        let Rules { text, revision } = rules;
        let access = Access::parse(&text).and_then(Access::check_instances);
        let access = access.map_err(|error| Status::invalid_argument(error.to_string()))?;
        // A node of the version before could not read them, and would allow nothing.
        if access.has_limits() && !self.fresh_state().await?.has_retention() {
            return Err(Status::failed_precondition(
                "limits of instances need `weir finalize` after the upgrade",
            ));
        }
        let replaces = revision;
        self.propose(Command::SetAccess { text, replaces }).await?;
        Ok("the access rules are changed, on all nodes that answer".into())
    }

    /// Replaces the retention rules, as [`Self::set_access`].
    pub(super) async fn set_retention(&self, rules: Rules) -> Result<String, Status> {
        let Rules { text, revision } = rules;
        retention::rules::Rules::parse(&text)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let replaces = revision;
        self.propose(Command::SetRetention { text, replaces })
            .await?;
        Ok(
            "the retention rules are changed; what no rule keeps any more may be evicted when \
            all refs were looked at"
                .into(),
        )
    }
}

/// The settings after `name=value` changes, validated.
pub(super) fn changed(state: &ClusterState, pairs: &[String]) -> Result<Settings, Status> {
    let mut settings = state.settings.clone();
    if pairs.is_empty() {
        return Err(Status::invalid_argument(
            "name what to change, e.g. repair.rate=100MiB",
        ));
    }
    for pair in pairs {
        let (name, value) = pair
            .split_once('=')
            .ok_or_else(|| Status::invalid_argument(format!("{pair}: expected name=value")))?;
        settings
            .set(name.trim(), value.trim())
            .map_err(|error| Status::invalid_argument(format!("{pair}: {error}")))?;
    }
    settings.check().map_err(Status::invalid_argument)?;
    Ok(settings)
}

/// The changes as text, e.g. `lease: 3h -> 1h`.
pub(super) fn differences(old: &Settings, new: &Settings) -> String {
    let changes: Vec<_> = old
        .list()
        .into_iter()
        .zip(new.list())
        .filter(|(old, new)| old != new)
        .map(|((name, old), (_, new))| format!("{name}: {old} -> {new}"))
        .collect();
    changes.join(", ")
}
