//! Application of commands to the agreed state.
//!
//! [`apply()`] is the only function that changes the state. Every node applies the same commands in
//! the same order, so every rule here must depend only on the state, the rows and the command: not
//! on a clock, randomness or hash map order. A command that violates a rule gets
//! [`Response::Refused`] and changes nothing, but remains in the log.
//!
//! Rules are checked before the cluster state is first modified, and rows are changed in a
//! transaction. A rejection therefore needs no undo.

mod join_tokens;
mod members;
pub(crate) mod pins;
mod recovery;
pub(crate) mod refs;
mod retention;

pub(crate) use members::is_next_boot;
pub(crate) use retention::MAX_RETENTION_BYTES;

use std::collections::BTreeSet;

use weir_core::{ClusterId, Epoch, Error, NodeId};

use super::{
    ClusterState, ClusterVersion, Command, Document, Effects, EpochPlan, LIVE_EPOCHS, Member,
    MemberStatus, Ref, RefRows, Response, Settings, Share, legacy,
    records::transaction::Transaction,
};

/// Maximum number of members. The whole node table is sent to every watcher.
pub const MAX_MEMBERS: usize = 1_024;

/// Maximum length of a member's name, zone, host or address, in bytes.
pub const MAX_LABEL_BYTES: usize = 255;

/// Maximum weight of a member. The ring caps weights at [`crate::ring::WEIGHT_LIMIT`].
pub(crate) const MAX_WEIGHT: u32 = 1_000;

/// Maximum number of refs that one command may write or remove. A command is applied in a single
/// step, which every node has to wait for.
pub const MAX_REFS_PER_COMMAND: usize = 4_096;

/// Maximum combined length of a ref key's instance, URI and qualifiers, in bytes. Keys are stored
/// in pages of the row store. BuildStream's keys take a few hundred bytes.
pub(crate) const MAX_REF_KEY_BYTES: usize = 16 * 1024;

/// Maximum size of the access rules document, in bytes. It is part of the cluster state, which is
/// always transferred whole.
pub const MAX_ACCESS_BYTES: usize = 256 * 1024;

/// Maximum number of unexpired join tokens.
pub(crate) const MAX_JOIN_TOKENS: usize = 100;

/// Applies one command. `revision` is its log index.
///
/// Fails only if `rows` cannot be read. The caller must then discard `state`.
pub fn apply(
    state: &mut ClusterState,
    rows: &dyn RefRows,
    revision: u64,
    command: Command,
) -> Result<Effects, Error> {
    if state.cluster.is_none() && !matches!(command, Command::InitCluster { .. }) {
        return Ok(rejected("the cluster is not initialized yet"));
    }
    let had_lost_owner = state.retention.damaged.is_unchecked && state.has_lost_owner();
    let mut rows = Transaction::new(rows, revision);
    let Change { changed } = match execute(state, &mut rows, command) {
        Ok(change) => change,
        Err(Failure::Rejected(reason)) => return Ok(rejected(reason)),
        Err(Failure::Unreadable(error)) => return Err(error),
    };
    if changed {
        // A report, a lifted purge or the removal of a member may complete a chunk erasure.
        super::chunk_purges::end_finished_erasure(state);
        super::damage::follow_owners(state, had_lost_owner, revision);
    }
    Ok(Effects {
        changed,
        rows: rows.take_refs(),
        removed: std::mem::take(&mut rows.removed),
        records: rows.into_records()?,
        response: Response::Done { revision },
    })
}

/// Applies a command by the rules of the state's cluster version.
fn execute(
    state: &mut ClusterState,
    rows: &mut Transaction<'_>,
    command: Command,
) -> Result<Change, Failure> {
    if state.version < ClusterVersion::PREVIOUS {
        legacy::apply(state, rows, command)
    } else {
        dispatch(state, rows, command)
    }
}

pub(crate) fn dispatch(
    state: &mut ClusterState,
    rows: &mut Transaction<'_>,
    command: Command,
) -> Result<Change, Failure> {
    let revision = rows.revision;
    let done = match command {
        Command::Recorded { .. } if rows.author.is_some() => {
            Err("a command has two authors".into())
        }
        Command::Recorded {
            author,
            at,
            description,
            command,
        } => {
            rows.author = Some((author, at));
            let is_note = *command == Command::Note;

            let change = execute(state, rows, *command)?;
            if let Some(description) = description.filter(|_| change.changed || is_note) {
                rows.log_description(description)?;
            }
            Ok(change)
        }
        Command::Note => Ok(UNCHANGED),
        Command::InitCluster {
            cluster,
            version,
            settings,
            access,
        } => {
            let access = Document {
                revision: if access.is_empty() { 0 } else { revision },
                text: access,
            };
            init_cluster(state, cluster, version, settings, access)
        }
        Command::Publish(push) => return refs::publish(state, rows, push, refs::decide),
        Command::RemoveRefs {
            refs,
            why,
            unless_pinned_at,
        } => return refs::remove(rows, refs, &why, unless_pinned_at),
        Command::ReplaceRefs { refs, why, now } => {
            return refs::replace(state, rows, refs, &why, now);
        }
        Command::RestorePins { batch, now } => return pins::restore(state, rows, batch, now),
        Command::UpgradeRefs { refs } => return refs::upgrade(rows, refs),
        Command::BlockPushes { pushes, block } => {
            return refs::block(state, rows, pushes, block.as_ref());
        }
        Command::AddMember { id, member } => members::add(state, id, member),
        Command::Announce {
            id,
            peer_address,
            client_address,
            admin_address,
            boot,
            known_boots,
        } => {
            let addresses = [peer_address, client_address, admin_address];
            members::announce(state, id, addresses, boot, &known_boots)
        }
        Command::Activate { nodes } => activate(state, &nodes),
        Command::Drain { id, on } => members::drain(state, id, on),
        Command::Remove { id, force } => members::remove(state, id, force),
        Command::Replace { old, id, member } => members::replace(state, old, id, member),
        Command::Relabel {
            id,
            zone,
            host,
            weight,
        } => members::relabel(state, id, zone, host, weight),
        Command::HandedOff { id, epoch } => members::handed_off(state, id, epoch),
        Command::AdoptMajorities => adopt_majorities(state),
        Command::ChangeSettings { settings, replaces } => {
            change_settings(state, settings, replaces)
        }
        Command::SetAccess { text, replaces } => {
            let limit = MAX_ACCESS_BYTES;
            replace(&mut state.access, text, replaces, revision, limit)
        }
        Command::EditTokens {
            edit,
            rules,
            replaces,
        } => {
            check_revision(&state.access, replaces)?;
            let tokens = state.client_tokens.edited(&edit)?;
            if let Some(text) = rules {
                replace(
                    &mut state.access,
                    text,
                    replaces,
                    revision,
                    MAX_ACCESS_BYTES,
                )?;
            }
            state.client_tokens = tokens;
            Ok(CHANGED)
        }
        Command::SignIn {
            name,
            token,
            checklist: Some(checklist),
        } => {
            let tokens = &mut state.client_tokens;
            tokens.sign_in(&name, &token, checklist).map(|()| CHANGED)
        }
        Command::TokensUsed { uses } => {
            state.client_tokens.record_uses(uses);
            Ok(CHANGED)
        }
        Command::ExpireRequests { before } => {
            state.first_request = state.first_request.max(before.min(revision));
            Ok(CHANGED)
        }
        Command::CreateJoinToken { name, token, now } => {
            join_tokens::create(state, name, token, now)
        }
        Command::SpendJoinToken { name, id } => join_tokens::spend(state, name, id),
        Command::RevokeJoinTokens => Ok(join_tokens::revoke(state)),
        Command::RotateCa { step } => super::authority::apply(state, step).map(|()| CHANGED),
        Command::RaiseVersion { version } => raise_version(state, version),
        Command::SetRetention { text, replaces } => {
            let rules = &mut state.retention.rules;
            let limit = MAX_RETENTION_BYTES;
            replace(rules, text, replaces, revision, limit).inspect(|_| {
                state.retention.changed = revision;
            })
        }

        Command::AddPin { refs, new, now } => return pins::add(state, rows, refs, &new, now),
        Command::RemovePin { refs, id } => return pins::remove(rows, refs, &id),
        Command::TrimRefs {
            refs,
            parts,
            unless_pinned_at,
        } => return retention::trim(rows, refs, parts, unless_pinned_at),
        Command::RetainRefs { refs } => return retention::retain(rows, refs),
        Command::RequestPass => {
            state.retention.changed = revision;
            Ok(CHANGED)
        }
        Command::EndPass {
            pass,
            changed,
            nodes,
            usage,
        } => retention::end_pass(state, pass, changed, &nodes, usage),
        Command::PurgeResultsAt { results, at } => {
            let mut purges = state.purges.clone();
            purges.free_entry(at);
            purges.add_at(at, results).map(|()| {
                state.purges = purges;
                CHANGED
            })
        }
        Command::PurgeBlob { hashes, at } => {
            let added = state.blob_purges.add_sized(&hashes, at, true);
            added.map(|()| CHANGED)
        }
        Command::LiftPurges { hashes } => state.blob_purges.lift(&hashes).map(|()| CHANGED),
        Command::BlobsErased { id, number } => {
            super::blob_purges::mark_erased(state, id, number).map(|()| CHANGED)
        }
        Command::BeginChunkSearch => {
            state.blob_purges.begin_search(revision);
            Ok(CHANGED)
        }
        Command::EndChunkSearch { search } => {
            state.blob_purges.end_search(search).map(|()| CHANGED)
        }
        Command::PurgeChunkedBlobs {
            search,
            blobs,
            list,
            at,
            proof,
        } => {
            let added = super::chunk_purges::purge(state, search, &blobs, list, at, proof);
            added.map(|()| CHANGED)
        }
        Command::SetUpstream { name, upstream } => {
            super::upstreams::set(&mut state.upstreams, name, upstream).map(|()| CHANGED)
        }
        Command::ChangeArchive { step } => {
            super::archive::apply(state, step, revision).map(|()| CHANGED)
        }
        Command::ArchiveRefs {
            refs,
            archive,
            round,
        } => return retention::archive(state, rows, refs, archive, round),
        Command::UnarchiveRefs { refs, round, now } => {
            return retention::unarchive(state, rows, refs, round, now);
        }
        Command::ReportDamage { damaged, healed } => {
            super::damage::report(state, damaged, &healed, revision);
            Ok(CHANGED)
        }
        Command::Superseded(_)
        | Command::SignIn {
            checklist: None, ..
        } => {
            return legacy::apply(state, rows, command);
        }
    };
    Ok(done?)
}

/// The outcome of a command that was not rejected. Its rows are in the transaction.
pub(crate) struct Change {
    /// `true` if the cluster state has changed.
    changed: bool,
}

pub(crate) const UNCHANGED: Change = Change { changed: false };
pub(crate) const CHANGED: Change = Change { changed: true };

type Rejection = String;

/// The reason why a command that reads rows was not applied.
pub(crate) enum Failure {
    Rejected(Rejection),
    Unreadable(Error),
}

impl From<Rejection> for Failure {
    fn from(reason: Rejection) -> Self {
        Self::Rejected(reason)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Unreadable(error)
    }
}

fn rejected(reason: impl Into<String>) -> Effects {
    Effects {
        changed: false,
        rows: Vec::new(),
        removed: Vec::new(),
        records: Vec::new(),
        response: Response::Refused {
            reason: reason.into(),
        },
    }
}

fn init_cluster(
    state: &mut ClusterState,
    cluster: ClusterId,
    version: ClusterVersion,
    settings: Settings,
    access: Document,
) -> Result<Change, Rejection> {
    if let Some(existing) = state.cluster {
        return Err(format!("cluster {existing} is already initialized"));
    }
    settings.check()?;
    check_rules(&access.text, MAX_ACCESS_BYTES)?;
    state.cluster = Some(cluster);
    state.version = version;
    state.settings = settings;
    state.access = access;
    Ok(CHANGED)
}

fn raise_version(state: &mut ClusterState, version: ClusterVersion) -> Result<Change, Rejection> {
    let current = state.version;
    if version < current {
        return Err(format!(
            "the cluster has version {current} and cannot be downgraded to {version}"
        ));
    }

    state.version = version;

    Ok(if version == current {
        UNCHANGED
    } else {
        CHANGED
    })
}

/// Returns `true` if a command must skip this ref because it is pinned at the given time.
fn is_spared(row: &Ref, unless_pinned_at: Option<u64>) -> bool {
    unless_pinned_at.is_some_and(|now| row.is_pinned_at(now))
}

fn activate(state: &mut ClusterState, nodes: &[NodeId]) -> Result<Change, Rejection> {
    let mut joining = BTreeSet::new();
    for id in nodes {
        match state.members.get(id).map(|member| member.status) {
            Some(MemberStatus::Joining) => {
                joining.insert(*id);
            }
            Some(MemberStatus::Active) => {}
            Some(MemberStatus::Draining) => {
                return Err(format!("node {id} is draining"));
            }
            None => return Err(format!("node {id} is not a member")),
        }
    }
    if joining.is_empty() {
        return Ok(UNCHANGED);
    }
    check_epoch_limit(state)?;
    for id in joining {
        if let Some(member) = state.members.get_mut(&id) {
            member.status = MemberStatus::Active;
        }
    }
    begin_epoch(state);
    Ok(CHANGED)
}

fn change_settings(
    state: &mut ClusterState,
    settings: Settings,
    replaces: Option<Box<Settings>>,
) -> Result<Change, Rejection> {
    settings.check()?;
    if settings == state.settings {
        return Ok(UNCHANGED);
    }
    if replaces.is_some_and(|old| *old != state.settings) {
        return Err("the settings were changed meanwhile; review them, and try again".into());
    }
    // Before the first epoch there is no placement to replace.
    let moves = settings.replicas != state.settings.replicas && !state.epochs.is_empty();
    if moves {
        check_epoch_limit(state)?;
    }
    state.settings = settings;
    if moves {
        begin_epoch(state);
    }
    Ok(CHANGED)
}

fn adopt_majorities(state: &mut ClusterState) -> Result<Change, Rejection> {
    if state.majorities_since.is_some() {
        return Ok(UNCHANGED);
    }
    state.majorities_since = Some(if state.has_minority_records() {
        check_epoch_limit(state)?;
        begin_epoch(state)
    } else {
        Epoch(0)
    });
    Ok(CHANGED)
}

/// Replaces a rules document, provided that its current revision is `replaces`.
fn replace(
    document: &mut Document,
    text: String,
    replaces: u64,
    revision: u64,
    limit: usize,
) -> Result<Change, Rejection> {
    check_revision(document, replaces)?;
    check_rules(&text, limit)?;
    *document = Document { text, revision };
    Ok(CHANGED)
}

fn check_revision(document: &Document, expected: u64) -> Result<(), Rejection> {
    if document.revision == expected {
        Ok(())
    } else {
        Err("the rules were changed meanwhile; review them, and try again".into())
    }
}

fn check_rules(text: &str, limit: usize) -> Result<(), Rejection> {
    match text.len() {
        bytes if bytes > limit => Err(format!("rules of {bytes} bytes are longer than {limit}")),
        _ => Ok(()),
    }
}

/// Starts a new epoch with the active members and the current settings, and returns it.
fn begin_epoch(state: &mut ClusterState) -> Epoch {
    let epoch = Epoch(state.epochs.last().map_or(0, |plan| plan.epoch.0) + 1);
    let nodes = state
        .members
        .iter()
        .filter(|(_, member)| member.status == MemberStatus::Active)
        .map(|(id, member)| {
            let share = Share {
                zone: member.zone.clone(),
                host: member.host.clone(),
                weight: member.weight,
            };
            (*id, share)
        })
        .collect();
    state.epochs.push(EpochPlan {
        epoch,
        replicas: state.settings.replicas,
        nodes,
        handed_off: BTreeSet::new(),
    });
    epoch
}

fn check_epoch_limit(state: &ClusterState) -> Result<(), Rejection> {
    if state.epochs.len() < LIVE_EPOCHS {
        return Ok(());
    }
    let oldest = state.epochs.first().map_or(Epoch(0), |plan| plan.epoch);
    Err(format!(
        "{LIVE_EPOCHS} epochs are already in use; a new one can begin when the handoff from epoch \
         {oldest} has finished"
    ))
}

pub(crate) fn check_count(refs: usize) -> Result<(), Rejection> {
    if refs > MAX_REFS_PER_COMMAND {
        return Err(format!(
            "{refs} refs in one command, at most {MAX_REFS_PER_COMMAND} are allowed"
        ));
    }
    Ok(())
}
