//! Changes of cluster settings, access rules and retention rules.
//!
//! Each is first validated as a [`Change`]. The `set` commands commit one, and [`apply`] several.

pub(crate) mod apply;
pub(crate) mod change;
mod effects;
pub(crate) mod retention;
pub(crate) mod tokens;

use std::sync::Arc;

use tonic::Status;
use weir_auth::access::{Access, Fault, StoredRules};
use weir_core::types::units::display::duration_text;
use weir_metadata::{
    ClusterState, Command, Document, Settings, client_tokens::ClientTokens, freshness::Freshness,
    settings::SettingError,
};
use weir_monitor::Monitor;
use weir_proto::cluster::Rules;
use weir_replication::retention::RetentionAdmin;

use self::change::Change;
use crate::{cluster_handle::ClusterHandle, guard::Guard};

const UNCHANGED: &str = "nothing changes: the cluster has these rules already";

/// Admin operations that change settings, access rules and retention rules.
pub(crate) struct Configuration {
    pub(crate) cluster: ClusterHandle,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) retention: RetentionAdmin,
}

impl Configuration {
    /// Atomically changes the settings given as `name=value`. Other settings stay unchanged.
    pub(crate) async fn change_settings(
        &self,
        pairs: &[String],
        guard: &Guard,
    ) -> Result<String, Status> {
        let state = self.cluster.fresh_state().await?;
        settings_change(&state, pairs)?
            .commit(&self.cluster, &state, guard)
            .await
    }

    /// Lets this node serve without a quorum, until it has one again.
    pub(crate) fn serve_alone(&self) -> Result<String, Status> {
        let consensus = &self.cluster.consensus;
        if consensus.roles().leader.is_some() && consensus.freshness() != Freshness::Expired {
            return Err(Status::failed_precondition(
                "this node has a quorum, and serves its clients; --local is for one that has none",
            ));
        }
        consensus.serve_alone();
        Ok("this node serves what it has, until it has a quorum again or restarts".into())
    }

    /// Replaces the access rules, if the new rules are valid and nobody else has changed the
    /// current ones.
    pub(crate) async fn set_access(&self, rules: Rules, guard: &Guard) -> Result<String, Status> {
        let state = self.cluster.fresh_state().await?;
        let mut change = access_change(&state, &state.client_tokens, rules).await?;
        if let Some(Command::SetAccess { text, .. }) = &change.command {
            change.effects = effects::of(&self.cluster, &state, text).await;
        }
        change.commit(&self.cluster, &state, guard).await
    }

    /// Replaces the retention rules, under the same conditions as [`Self::set_access`].
    pub(crate) async fn set_retention(
        &self,
        rules: Rules,
        guard: &Guard,
    ) -> Result<String, Status> {
        let state = self.cluster.fresh_state().await?;
        retention_change(&state, rules)?
            .commit(&self.cluster, &state, guard)
            .await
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
    let replaces = Some(Box::new(state.settings.clone()));
    Ok(Change::new(
        Command::ChangeSettings { settings, replaces },
        message,
    ))
}

/// Validates new access rules, which go with `tokens`.
async fn access_change(
    state: &ClusterState,
    tokens: &ClientTokens,
    mut rules: Rules,
) -> Result<Change, Status> {
    let stored = StoredRules::parse(&state.access.text);
    rules.text = stored.replaced_by(&rules.text);
    let access =
        Access::read(&rules.text).and_then(|access| access.with_tokens(tokens).check_token_names());
    let access = access.map_err(|error| Status::invalid_argument(error.to_string()))?;
    // A node of the previous version could not parse these rules, and would deny everything.
    let is_finalized = state.version.is_finalized();
    if access.grants_monitor() && !is_finalized {
        return Err(Status::failed_precondition(
            "the permission monitor needs `weir finalize` after the upgrade: nodes of the previous \
             version cannot read it",
        ));
    }
    if is_applied(&rules, &state.access, "access")? {
        return Ok(Change::none(UNCHANGED));
    }
    let previous = Access::of_state(state).unwrap_or_default();
    // The faults of the stored rules must not hold up a revocation.
    let faults = access.faults();
    let stored_faults = previous.faults();
    if let Some(text) = Fault::describe(faults.difference(&stored_faults)) {
        return Err(Status::invalid_argument(text));
    }
    let revived = stored.revived_by(&rules.text);
    let text = rules.text;
    let replaces = rules.revision;
    let mut change = Change::new(
        Command::SetAccess { text, replaces },
        "the access rules are changed, on all nodes that respond",
    );
    if !revived.is_empty() {
        change.warnings.push(format!(
            "these tokens work again, although they were revoked or replaced: {}",
            revived.join(", ")
        ));
    }
    if !is_finalized && access.is_public_within("") && !previous.is_public_within("") {
        change.warnings.push(
            "until `weir finalize`, a node that runs with WEIR_PRIVATE=true closes these rules to \
             anonymous clients again"
                .into(),
        );
    }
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
    retention::check_rule_syntax(&rules.text)?;
    if is_applied(&rules, &state.retention.rules, "retention")? {
        return Ok(Change::none(UNCHANGED));
    }
    retention::check_names(state, &rules.text)?;
    let text = rules.text;
    let replaces = rules.revision;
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
    let old = new.revision;
    let now = current.revision;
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
