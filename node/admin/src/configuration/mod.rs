//! Changes of cluster settings, access rules and retention rules.
//!
//! Each is first validated as a [`Change`]. The `set` commands commit one, and [`apply`] several.

pub(crate) mod apply;
pub(crate) mod change;
mod effects;
pub(crate) mod retention;
mod risks;
pub(crate) mod tokens;

use std::sync::Arc;

use tonic::Status;
use weir_auth::access::{Access, StoredRules};
use weir_core::types::units::display::duration_text;
use weir_proto::cluster::Rules;
use weir_replication::retention::RetentionAdmin;
use weir_state::{
    ClusterState, ClusterVersion, Command, Document, Settings, settings::SettingError,
};

use self::change::Change;
use crate::{cluster_handle::ClusterHandle, monitor::Monitor};

const UNCHANGED: &str = "nothing changes: the cluster has these rules already";

/// Admin operations that change settings, access rules and retention rules.
pub(crate) struct Configuration {
    pub(crate) cluster: ClusterHandle,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) retention: RetentionAdmin,
}

impl Configuration {
    /// Atomically changes the settings given as `name=value`. Other settings stay unchanged.
    pub(crate) async fn change_settings(&self, pairs: &[String]) -> Result<String, Status> {
        let state = self.cluster.fresh_state().await?;
        settings_change(&state, pairs)?.commit(&self.cluster).await
    }

    /// Replaces the access rules, if the new rules are valid and nobody else has changed the
    /// current ones.
    pub(crate) async fn set_access(&self, rules: Rules) -> Result<String, Status> {
        let state = self.cluster.fresh_state().await?;
        let mut change = access_change(&state, rules).await?;
        if let Some(Command::SetAccess { text, .. }) = &change.command {
            change.effects = effects::of(&self.cluster, &state, text).await;
        }
        change.commit(&self.cluster).await
    }

    /// Replaces the retention rules, under the same conditions as [`Self::set_access`].
    pub(crate) async fn set_retention(&self, rules: Rules) -> Result<String, Status> {
        let state = self.cluster.fresh_state().await?;
        retention_change(&state, rules)?.commit(&self.cluster).await
    }
}

fn settings_change(state: &ClusterState, pairs: &[String]) -> Result<Change, Status> {
    let settings = changed(state, pairs)?;
    if settings == state.settings {
        return Ok(Change::none(
            "nothing changes: the settings have these values already",
        ));
    }
    let mut message = differences(&state.settings, &settings);
    if settings.lease_seconds < state.settings.lease_seconds {
        // Stores grant leases a quarter longer than the setting, so that they renew them less
        // often.
        let longest = u64::from(state.settings.lease_seconds) * 5 / 4;
        message += &format!(
            "; leases already granted keep their length, so a full store may need up to {} \
                 to gain space",
            duration_text(longest)
        );
    }
    if settings.replicas != state.settings.replicas && !state.epochs.is_empty() {
        message += "; a new epoch begins and blobs move, see `weir status`";
    }
    let replaces = state.precondition(Box::new(state.settings.clone()));
    Ok(Change::new(
        Command::ChangeSettings { settings, replaces },
        message,
    ))
}

async fn access_change(state: &ClusterState, mut rules: Rules) -> Result<Change, Status> {
    let stored = StoredRules::parse(&state.access.text);
    rules.text = stored.replaced_by(&rules.text);
    let access = Access::read(&rules.text).and_then(|it| {
        it.with_tokens(&state.client_tokens)
            .check_token_names()?
            .check_instances()
    });
    let access = access.map_err(|error| Status::invalid_argument(error.to_string()))?;
    // A node of the previous version could not parse these rules, and would deny everything.
    if access.has_limits() && !state.has_retention() {
        return Err(Status::failed_precondition(
            "limits of instances need `weir finalize` after the upgrade",
        ));
    }
    if let Some(syntax) = &access.newer_syntax
        && state.version < ClusterVersion::RULE_SYNTAX
    {
        return Err(Status::failed_precondition(format!(
            "{syntax} needs `weir finalize` after the upgrade: nodes of the previous version \
                 cannot read it"
        )));
    }
    if access.limits_callers() && state.version < ClusterVersion::CALLER_LIMITS {
        return Err(Status::failed_precondition(
            "requests_per_second, bytes_per_second and pinned_bytes need `weir finalize` after \
                 the upgrade: nodes of the previous version cannot read them",
        ));
    }
    if access.needs_teams && !state.has_teams() {
        return Err(Status::failed_precondition(
            "claims, roles, lists of instances, fallback and [login] need `weir finalize` after \
             the upgrade: nodes of the previous version cannot read them",
        ));
    }
    if is_applied(&rules, &state.access, "access")? {
        return Ok(Change::none(UNCHANGED));
    }
    let revived = stored.revived_by(&rules.text);
    let (text, replaces) = (rules.text, rules.revision);
    let mut change = Change::new(
        Command::SetAccess { text, replaces },
        "the access rules are changed, on all nodes that respond",
    );
    // Only warn, because a restore's request is indistinguishable from an earlier release's `weir
    // access set`.
    if !revived.is_empty() {
        change.warnings.push(format!(
            "these tokens work again, although they were revoked or replaced: {}",
            revived.join(", ")
        ));
    }
    let previous = Access::read(&stored.text).unwrap_or_default();
    change
        .warnings
        .extend(access.try_new_login(&previous).await);
    for failure in access.try_new_key_urls(&previous).await {
        change
            .warnings
            .push(format!("{failure}; the nodes keep trying"));
    }
    Ok(change)
}

fn retention_change(state: &ClusterState, rules: Rules) -> Result<Change, Status> {
    retention::check_rule_syntax(state, &rules.text)?;
    if is_applied(&rules, &state.retention.rules, "retention")? {
        return Ok(Change::none(UNCHANGED));
    }
    let (text, replaces) = (rules.text, rules.revision);
    Ok(Change::new(
        Command::SetRetention { text, replaces },
        "the retention rules are changed; refs that no rule keeps any more can be evicted after \
         the next retention pass",
    ))
}

/// Returns `true` if the cluster already has these rules, ignoring blank lines and line endings.
/// Rejects different rules that are based on an earlier revision. `command` is the subcommand that
/// prints the current rules.
fn is_applied(new: &Rules, current: &Document, command: &str) -> Result<bool, Status> {
    let [new_lines, lines] = [&new.text, &current.text].map(|text| {
        text.trim()
            .lines()
            .map(str::trim_end)
            .filter(|line| !line.is_empty())
    });
    if new_lines.eq(lines) {
        return Ok(true);
    }
    let (old, now) = (new.revision, current.revision);
    if old == now {
        return Ok(false);
    }
    Err(Status::failed_precondition(format!(
        "the rules were changed meanwhile, by somebody else or by your own last change: they are at \
         revision {now}, and this document has the line `# revision {old}`. Print them again with \
         `weir {command}` and repeat your edit; or, to overwrite them, change that line to \
         `# revision {now}`"
    )))
}

/// Returns the validated settings after applying the `name=value` changes.
pub(crate) fn changed(state: &ClusterState, pairs: &[String]) -> Result<Settings, Status> {
    let mut settings = state.settings.clone();
    if pairs.is_empty() {
        return Err(Status::invalid_argument(
            "specify what to change, e.g. repair.rate=100MiB",
        ));
    }
    for pair in pairs {
        let (name, value) = pair
            .split_once('=')
            .ok_or_else(|| Status::invalid_argument(format!("{pair}: expected name=value")))?;
        settings
            .set(name.trim(), value.trim())
            .map_err(|error| match error {
                // Do not quote the value, because a URL in it may contain a password.
                SettingError::AllowList(_) => Status::invalid_argument(format!("{name}: {error}")),
                _ => Status::invalid_argument(format!("{pair}: {error}")),
            })?;
    }
    settings.check().map_err(Status::invalid_argument)?;
    Ok(settings)
}

/// Describes the changes between two settings, such as `lease: 3h -> 1h`.
pub(crate) fn differences(old: &Settings, new: &Settings) -> String {
    let changes: Vec<_> = old
        .list()
        .into_iter()
        .zip(new.list())
        .filter(|(old, new)| old != new)
        .map(|((name, old), (_, new))| format!("{name}: {old} -> {new}"))
        .collect();
    changes.join(", ")
}
