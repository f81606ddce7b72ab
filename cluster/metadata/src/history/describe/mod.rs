//! Describes administrative commands for the history.

mod document;

use weir_core::{NodeId, types::units::display::time_text};

use self::document::{Line, difference, fields, rules};
use super::Description;
use crate::{
    ClusterState, Command, Member, ResultFilter, Settings,
    archive::{ArchiveConfig, ArchiveStep, DEFAULT_SCRUB_BYTES},
    authority::RotationStep,
};

/// Describes the change that a command would make to a state, if the history should record it.
///
/// The match has no wildcard, so that each new command forces a decision on whether to record it.
#[must_use]
pub fn describe(state: &ClusterState, command: &Command) -> Option<Description> {
    let member = |id: &NodeId| state.members.get(id);
    let node = |id: &NodeId| Some(format!("node {}", member(id)?.name));
    match command {
        Command::SetAccess { text, .. } => {
            diff("access rules", rules(&state.access.text), rules(text))
        }
        Command::EditTokens {
            edit, rules: text, ..
        } => {
            let [mut old, mut new] = text
                .as_ref()
                .map(|text| [&state.access.text, text].map(|text| rules(text)))
                .unwrap_or_default();
            let removed = edit
                .remove
                .iter()
                .filter_map(|name| state.client_tokens.by_name.get_key_value(name));
            old.extend(removed.map(|(name, token)| Line::of_token(name, token)));
            new.extend(
                edit.add
                    .iter()
                    .map(|(name, token)| Line::of_token(name, token)),
            );
            diff("access rules", old, new)
        }
        // The sign-ins of a large team would displace the operators' changes. Nodes log them.
        Command::SignIn { .. } | Command::TokensUsed { .. } => None,
        Command::SetRetention { text, .. } => diff(
            "retention rules",
            rules(&state.retention.rules.text),
            rules(text),
        ),
        Command::ChangeSettings { settings: new, .. } => {
            diff("settings", settings(&state.settings), settings(new))
        }
        Command::RaiseVersion { version } => change("cluster version", state.version, version),
        Command::SetUpstream { name, upstream } => {
            let [old, new] = [state.upstreams.get(name), upstream.as_deref()]
                .map(|upstream| upstream.map(fields).unwrap_or_default());
            diff(&format!("upstream {name}"), old, new)
        }
        Command::ChangeArchive { step } => archive_step(state, step),
        Command::RestorePins { batch, .. } => Some(batch.description()),
        Command::RotateCa { step } => rotation_step(state, step),
        Command::AddMember { id, member } => diff(
            &format!("node {}", member.name),
            Vec::new(),
            labels(*id, member),
        ),
        Command::Replace {
            old,
            id,
            member: new,
        } => diff(&node(old)?, labels(*old, member(old)?), labels(*id, new)),
        Command::Remove { id, force } => {
            let removed = Line::new("status", if *force { "removed as dead" } else { "removed" });
            diff(&node(id)?, labels(*id, member(id)?), vec![removed])
        }
        Command::Relabel {
            id,
            zone,
            host,
            weight,
        } => {
            let old = member(id)?;
            let mut new = member(id)?.clone();
            (new.zone, new.host, new.weight) = (zone.clone(), host.clone(), *weight);
            diff(&node(id)?, labels(*id, old), labels(*id, &new))
        }
        Command::Drain { id, on: true } => change(&node(id)?, "active", "draining"),
        Command::Drain { id, on: false } => change(&node(id)?, "draining", "active"),
        Command::CreateJoinToken { token, .. } => {
            let uses = token.uses;
            let end = time_text(token.expires_at);
            change(
                "join tokens",
                "",
                format!("a token for {uses} nodes, until {end}"),
            )
        }
        Command::RevokeJoinTokens => change(
            "join tokens",
            format!("{} tokens", state.join_tokens.len()),
            "all are revoked",
        ),
        Command::PurgeResultsAt { results, .. } => diff(
            "purges of results and values",
            Vec::new(),
            conditions(results),
        ),
        // The hashes are omitted, because a short secret can be guessed from its hash.
        Command::PurgeBlob { .. } => change("purges of blobs", "", "1 blob"),
        Command::PurgeChunkedBlobs { blobs, .. } => {
            change("purges of blobs", "", format!("{} blobs", blobs.len()))
        }
        Command::LiftPurges { hashes } => change(
            "purges of blobs",
            format!("{} hashes", hashes.len()),
            "lifted",
        ),
        // The state machine writes the entries for refs and pins. A revert or a lift takes many
        // commands, and writes one note for all of them.
        Command::Superseded(_)
        | Command::Publish(_)
        | Command::RemoveRefs { .. }
        | Command::ReplaceRefs { .. }
        | Command::AddPin { .. }
        | Command::RemovePin { .. }
        | Command::BlockPushes { .. }
        | Command::Recorded { .. }
        | Command::ExpireRequests { .. }
        | Command::Note => None,
        // This is the cluster's own bookkeeping.
        Command::InitCluster { .. }
        | Command::Announce { .. }
        | Command::Activate { .. }
        | Command::HandedOff { .. }
        | Command::AdoptMajorities
        | Command::SpendJoinToken { .. }
        | Command::TrimRefs { .. }
        | Command::RetainRefs { .. }
        | Command::UpgradeRefs { .. }
        | Command::RequestPass
        | Command::EndPass { .. }
        | Command::BlobsErased { .. }
        | Command::BeginChunkSearch
        | Command::EndChunkSearch { .. }
        | Command::ArchiveRefs { .. }
        | Command::UnarchiveRefs { .. }
        | Command::ReportDamage { .. } => None,
    }
}

fn change(subject: &str, old: impl ToString, new: impl ToString) -> Option<Description> {
    Some(Description {
        subject: subject.into(),
        old: old.to_string(),
        new: new.to_string(),
    })
}

fn diff(subject: &str, old: Vec<Line>, new: Vec<Line>) -> Option<Description> {
    let [removed, added] = difference(&old, &new);
    change(subject, removed, added)
}

fn archive_step(state: &ClusterState, step: &ArchiveStep) -> Option<Description> {
    let old = || {
        Vec::from_iter(
            state
                .archive
                .iter()
                .flat_map(|archive| archive_options(&archive.config)),
        )
    };
    match step {
        ArchiveStep::Configure { config }
            if state
                .archive
                .as_ref()
                .is_some_and(|archive| archive.config == **config) =>
        {
            change(
                "archive",
                "",
                "set again or taken over, with the same options",
            )
        }
        ArchiveStep::Configure { config } => diff("archive", old(), archive_options(config)),
        ArchiveStep::Remove { .. } => diff("archive", old(), Vec::new()),
        ArchiveStep::ChangeSigning { signing } => signing.description(state),
        ArchiveStep::Settle { sequence } => change(
            "archive",
            "",
            format!("the backups up to number {sequence} are merged or discarded"),
        ),
        _ => None,
    }
}

fn archive_options(config: &ArchiveConfig) -> Vec<Line> {
    let mut lines = fields(&config.bucket);
    lines.extend([
        Line::new("grace_seconds", config.grace_seconds),
        Line::new("backup_seconds", config.backup_seconds),
        Line::new(
            "scrub_bytes",
            config.scrub_bytes.unwrap_or(DEFAULT_SCRUB_BYTES),
        ),
    ]);
    lines
}

fn rotation_step(state: &ClusterState, step: &RotationStep) -> Option<Description> {
    match step {
        RotationStep::Begin { ca, .. } => {
            let old = state.authority.rotated_to.map(|old| old.to_string());
            change("cluster CA", old.as_deref().unwrap_or("the first CA"), ca)
        }
        RotationStep::SwitchClients { ca } => change("CA for clients", "a former cluster CA", ca),
        RotationStep::Confirm { .. } => None,
    }
}

fn settings(settings: &Settings) -> Vec<Line> {
    let values = settings.list().into_iter();
    values.map(|(name, value)| Line::new(name, value)).collect()
}

fn labels(id: NodeId, member: &Member) -> Vec<Line> {
    vec![
        Line::new("id", id),
        Line::new("address", &member.peer_address),
        Line::new("zone", &member.zone),
        Line::new("host", &member.host),
        Line::new("weight", member.weight),
    ]
}

fn conditions(filter: &ResultFilter) -> Vec<Line> {
    let by = Some(&*filter.written_by).filter(|by| !by.is_empty());
    let mut lines = vec![Line::new("by", by.unwrap_or("anyone"))];
    lines.extend(
        filter
            .instance
            .iter()
            .map(|name| Line::new("instance", name)),
    );
    lines.extend(filter.since.map(|at| Line::new("since", time_text(at))));
    lines.extend(filter.until.map(|at| Line::new("until", time_text(at))));
    lines.extend(filter.actions.iter().map(|hash| Line::new("action", hash)));
    lines
}
