//! `weir apply`: validates several parts of the configuration, and then changes those that differ.
//!
//! Each part is a Raft command of its own. All are first applied to a copy of the state, so the
//! state machine's limits reject a document before anything has changed. Only an outage or a
//! concurrent change can interrupt the commands, and repeating the request then completes it
//! (docs/design/operations.md#applying-a-document).

use std::sync::Arc;

use futures::future::join_all;
use tonic::Status;
use weir_auth::access::{Access, Identity, StoredRules, edit};
use weir_listener::listen::caller::Connection;
use weir_metadata::{
    ClusterState, Command, Settings,
    archive::{ArchiveConfig, DEFAULT_SCRUB_BYTES},
    upstreams::MAX_UPSTREAMS,
};
use weir_proto::cluster::{
    self as proto, AddUpstreamRequest, ApplyRequest, ApplyResponse, Rules, SetArchiveRequest,
    apply_request::Access as AccessPart, apply_response::Part,
};
use weir_replication::retention::rules::Rules as RetentionRules;

use super::{access_change, change::Change, effects, retention_change, settings_change};
use crate::{
    guard::{self, risks},
    sources::{
        Sources,
        archive::{configure::ArchiveChange, from_message},
    },
};

const ACCESS: &str = "access rules";

pub(crate) async fn apply(
    sources: &Sources,
    request: ApplyRequest,
    operator: &Connection,
) -> Result<ApplyResponse, Status> {
    let is_dry_run = request.dry_run;
    let is_confirmed = request.confirmed;
    let has_archive = request.archive.is_some();
    let mut plan = Plan::new(sources, request).await?;
    let risks = risks::between(&plan.before, &plan.after, operator);
    let effects = effects::of(&sources.cluster, &plan.before, &plan.after.access.text).await;
    let applied = !plan.steps.is_empty() && !is_dry_run && (is_confirmed || risks.is_empty());
    let mut state = Arc::clone(&plan.before);
    if applied {
        plan.commit(operator).await?;
        state = sources.cluster.fresh_state().await?;
    }
    let is_archive_pending = plan
        .steps
        .iter()
        .any(|(_, step)| matches!(step, Step::Archive(_)));
    let archive = state
        .archive
        .as_ref()
        .filter(|_| has_archive && !is_archive_pending);
    let signing = archive.and_then(|archive| archive.signing.as_ref());
    Ok(ApplyResponse {
        parts: plan.parts,
        effects,
        risks,
        warnings: plan.warnings,
        applied,
        fingerprint: signing.map(|signing| signing.trust.signer.to_string()),
    })
}

enum Step {
    Propose(Box<Command>),
    Archive(Box<ArchiveChange>),
}

struct Plan<'a> {
    sources: &'a Sources,
    before: Arc<ClusterState>,
    /// The state that the steps lead to.
    after: ClusterState,
    /// The steps that are still to be taken, each with the name of its part.
    steps: Vec<(String, Step)>,
    parts: Vec<Part>,
    warnings: Vec<String>,
}

impl<'a> Plan<'a> {
    async fn new(sources: &'a Sources, request: ApplyRequest) -> Result<Self, Status> {
        let state = sources.cluster.fresh_state().await?;
        let mut plan = Self {
            sources,
            before: Arc::clone(&state),
            after: ClusterState::clone(&state),
            steps: Vec::new(),
            parts: Vec::new(),
            warnings: Vec::new(),
        };
        // Apply the access rules before the upstreams and downloads that they protect.
        match request.access {
            Some(AccessPart::AccessRules(text)) => plan.add_access(&text).await?,
            Some(AccessPart::AccessPreview(rules)) if request.dry_run => {
                plan.add(
                    ACCESS,
                    access_change(&state, &state.client_tokens, rules).await,
                )?;
            }
            Some(_) => return Err(Status::invalid_argument("access_preview needs dry_run")),
            None => {}
        }
        if let Some(text) = request.retention_rules {
            let revision = state.retention.rules.revision;
            let change = retention_change(&state, Rules { text, revision });
            plan.add(
                "retention rules",
                change.map(|change| ignoring_layout(&state, change)),
            )?;
        }
        if !request.settings.is_empty() {
            plan.add_settings(&request.settings)?;
        }
        if let Some(upstreams) = request.upstreams {
            plan.add_upstreams(upstreams.entries).await?;
        }
        if let Some(config) = request.archive {
            plan.add_archive(config).await?;
        }
        Ok(plan)
    }

    async fn add_access(&mut self, rules: &str) -> Result<(), Status> {
        let state = Arc::clone(&self.before);
        let text = edit::with_tokens_of(&StoredRules::parse(&state.access.text).text, rules);
        let text = text.map_err(|error| Status::invalid_argument(format!("{ACCESS}: {error}")))?;
        let revision = state.access.revision;
        let change = access_change(&state, &state.client_tokens, Rules { text, revision }).await;
        self.add(ACCESS, change.map(|change| ignoring_layout(&state, change)))?;

        let [old, new] =
            [&*state, &self.after].map(|state| Access::of_state(state).unwrap_or_default());
        self.warnings.extend(
            new.warnings()
                .iter()
                .map(|warning| format!("{ACCESS}: {warning}")),
        );
        // `weir client-token create --may` adds a rule that the applied document does not contain.
        let demoted = old
            .credentials()
            .filter(|credential| matches!(credential.identity, Identity::Token(_)))
            .filter(|credential| {
                old.names_token(&credential.identity) && !new.names_token(&credential.identity)
            });
        let mut demoted: Vec<_> = demoted.map(|credential| &*credential.name).collect();
        demoted.sort_unstable();
        if !demoted.is_empty() {
            self.warnings.push(format!(
                "these tokens stay valid, but lose their own rules: {}",
                demoted.join(", ")
            ));
        }
        Ok(())
    }

    fn add_settings(&mut self, pairs: &[String]) -> Result<(), Status> {
        self.add("settings", settings_change(&self.before, pairs))?;
        let settings = &self.before.settings;
        let defaults = Settings {
            // This setting has no effect once the cluster runs.
            initial_nodes: settings.initial_nodes,
            ..Settings::default()
        };
        for ((name, value), (_, default)) in settings.list().into_iter().zip(defaults.list()) {
            let is_named = pairs
                .iter()
                .any(|pair| pair.split('=').next() == Some(name));
            if value != default && !is_named {
                self.warnings.push(format!(
                    "the document omits the setting {name}, which stays {value}; its default is {default}"
                ));
            }
        }
        if self.after.epochs.len() > self.before.epochs.len() {
            self.warnings
                .push("a change of replicas moves blobs; see `weir status`".into());
        }
        Ok(())
    }

    async fn add_upstreams(&mut self, entries: Vec<AddUpstreamRequest>) -> Result<(), Status> {
        let sources = self.sources;
        let state = Arc::clone(&self.before);
        if entries.len() > MAX_UPSTREAMS {
            return Err(Status::invalid_argument(format!(
                "there are {} upstreams, expected at most {MAX_UPSTREAMS}",
                entries.len()
            )));
        }
        if entries.is_empty() && state.upstreams.is_empty() {
            return self.add("upstreams", Ok(Change::default()));
        }
        let mut names = Vec::new();
        let mut checks = Vec::new();
        for mut entry in entries {
            let name = entry.upstream.get_or_insert_default().name.clone();
            if names.contains(&name) {
                return Err(Status::invalid_argument(format!(
                    "two upstreams are named {name}"
                )));
            }
            names.push(name);
            entry.replace = true;
            checks.push(sources.upstream_change(&state, entry));
        }
        let changes = join_all(checks).await;
        // Removals come first, because the number of upstreams is limited.
        for name in state.upstreams.keys().filter(|key| !names.contains(key)) {
            let command = Command::SetUpstream {
                name: name.clone(),
                upstream: None,
            };
            self.add(&format!("upstream {name}"), Ok(Change::new(command, "")))?;
        }
        for (name, change) in names.iter().zip(changes) {
            self.add(&format!("upstream {name}"), change)?;
        }
        Ok(())
    }

    async fn add_archive(&mut self, config: proto::ArchiveConfig) -> Result<(), Status> {
        let name = "archive";
        let current = self.before.archive.as_ref();
        if current
            .is_some_and(|archive| has_same_options(&archive.config, &from_message(config.clone())))
        {
            return self.add(name, Ok(Change::default()));
        }
        let request = SetArchiveRequest {
            config: Some(config),
            ..SetArchiveRequest::default()
        };
        let change = self.sources.archive_change(&self.before, request).await;
        let change = change.map_err(|status| {
            let advice = if status.message().contains("add --") {
                " (an option of `weir archive set`)"
            } else {
                ""
            };
            let message = format!("{name}: {}{advice}", status.message());
            Status::new(status.code(), message)
        })?;
        self.simulate(name, change.command())?;
        // Run this step first, because the bucket may still reject writes.
        self.steps
            .insert(0, (name.into(), Step::Archive(Box::new(change))));
        Ok(())
    }

    fn add(&mut self, name: &str, change: Result<Change, Status>) -> Result<(), Status> {
        let change = change
            .map_err(|error| Status::new(error.code(), format!("{name}: {}", error.message())))?;
        self.warnings.extend(change.warnings);
        match change.command {
            Some(command) => {
                self.simulate(name, command.clone())?;
                self.steps
                    .push((name.into(), Step::Propose(Box::new(command))));
            }
            None => self.parts.push(Part {
                name: name.into(),
                ..Part::default()
            }),
        }
        Ok(())
    }

    /// Applies a command to the copy of the state, and records its diff.
    fn simulate(&mut self, name: &str, command: Command) -> Result<(), Status> {
        let diff = guard::simulate(&mut self.after, command)
            .map_err(|error| Status::new(error.code(), format!("{name}: {}", error.message())))?;
        self.parts.push(Part {
            name: name.into(),
            changed: true,
            removed: diff.old.lines().map(str::to_owned).collect(),
            added: diff.new.lines().map(str::to_owned).collect(),
        });
        Ok(())
    }

    async fn commit(&mut self, operator: &Connection) -> Result<(), Status> {
        let sources = self.sources;
        let before = &self.before;
        // Checking buckets and upstreams takes seconds, and the reported risks are valid only for
        // the state that was checked.
        if !has_same_configuration(before, &*sources.cluster.fresh_state().await?) {
            return Err(Status::aborted(
                "the configuration was changed while the document was being checked, so nothing \
                 was applied; repeat the command",
            ));
        }
        let mut done = Vec::new();
        for (name, step) in std::mem::take(&mut self.steps) {
            let result = match step {
                Step::Propose(command) => sources.cluster.propose(*command).await,
                Step::Archive(change) => sources
                    .commit_archive(before, *change, &mut self.warnings)
                    .await
                    .map(drop),
            };
            if let Err(status) = result {
                let progress = if done.is_empty() {
                    "No other part was changed".into()
                } else {
                    format!("Already applied: {}. Repeat the command", done.join(", "))
                };
                let message = format!("{name}: {}. {progress}", status.message());
                return Err(Status::new(status.code(), message));
            }
            tracing::info!(%operator, part = name, "an operator changed the cluster");
            done.push(name);
        }
        Ok(())
    }
}

/// Drops a change of rules that affects only their comments, layout or spelling.
fn ignoring_layout(state: &ClusterState, mut change: Change) -> Change {
    change.command.take_if(|command| match command {
        Command::SetAccess { text, .. } => Access::are_equivalent(&state.access.text, text),
        Command::SetRetention { text, .. } => {
            let old = RetentionRules::parse(&state.retention.rules.text);
            matches!((old, RetentionRules::parse(text)), (Ok(old), Ok(new)) if old.is_equivalent_to(&new))
        }
        _ => false,
    });
    change
}

fn has_same_options(current: &ArchiveConfig, new: &ArchiveConfig) -> bool {
    let options = |config: &ArchiveConfig| ArchiveConfig {
        id: current.id,
        scrub_bytes: config.scrub_bytes.or(Some(DEFAULT_SCRUB_BYTES)),
        ..config.clone()
    };
    options(current) == options(new)
}

fn has_same_configuration(one: &ClusterState, other: &ClusterState) -> bool {
    let [one, other] = [one, other].map(|state| {
        let archive = state.archive.as_ref().map(|archive| &archive.config);
        (
            &state.access,
            &state.retention.rules,
            &state.settings,
            &state.upstreams,
            archive,
        )
    });
    one == other
}
