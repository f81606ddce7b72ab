//! Commands: the changes to the agreed state that Raft replicates.

use std::{collections::BTreeSet, sync::Arc};

use serde::{Deserialize, Serialize};
use weir_core::{ClusterId, Digest, Epoch, NodeId};

use super::{
    ChunkProof, ClusterVersion, ContentHash, JoinToken, Member, NewPin, PinId, RefKey,
    ResultFilter, Settings,
    archive::{ArchiveId, ArchiveStep},
    authority::RotationStep,
    damage::Damage,
    history::{Author, Description},
    push::{Block, Push, Replacement},
    refs::{RefFlags, manifest::ArtifactParts},
    releases::PinBatch,
    retention::Usage,
    upstreams::Upstream,
};
use crate::{
    ReadMode,
    client_tokens::{Checklist, ClientToken, TokenEdit, checklist_bytes},
    legacy::Superseded,
};

/// The ID of a proposal, used to ensure that a retried proposal is applied only once.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct RequestId(pub u128);

/// The time according to the voters' clocks, in Unix seconds. The two bounds differ only if an even
/// number of clocks is split evenly. Each caller uses the bound that retains data longer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClusterTime {
    pub earliest: u64,
    pub latest: u64,
}

/// A change to the agreed state, proposed through Raft.
// The strum attributes name a command in log messages. They do not affect its encoding.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, strum::IntoStaticStr)]
#[serde(deny_unknown_fields, remote = "Self")]
#[strum(serialize_all = "snake_case")]
pub enum Command {
    /// Creates the cluster with its ID, version, settings and access rules. Rejected if the cluster
    /// already exists.
    InitCluster {
        cluster: ClusterId,
        version: ClusterVersion,
        settings: Settings,
        access: String,
    },
    /// Removes refs, each only if it still has the given revision.
    RemoveRefs {
        refs: Vec<(RefKey, u64)>,
        /// A human-readable reason for the removal. Empty if an older version wrote the command.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        why: String,
        /// Refs that are pinned at this Unix time are not removed. This check is needed because
        /// pinning does not change the revision.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        unless_pinned_at: Option<u64>,
    },
    /// Adds a node to the node table with the status joining. Rejected if its name is taken.
    AddMember { id: NodeId, member: Member },
    /// Announces that a member has started, with its current addresses. Rejected unless this boot
    /// follows the one recorded in the node table; any other boot comes from an outdated copy of
    /// the data directory.
    Announce {
        id: NodeId,
        peer_address: String,
        client_address: String,
        admin_address: String,
        /// Random, nonzero ID of this boot of the process.
        boot: u64,
        /// IDs of the earlier boots recorded in the node's data directory.
        known_boots: Vec<u64>,
    },
    /// Makes joining members active and begins a new epoch with all active members.
    Activate { nodes: Vec<NodeId> },
    /// Starts draining a member, or stops if `on` is false. A draining member owns no slots in the
    /// new epoch, so that it can leave without data loss.
    Drain { id: NodeId, on: bool },
    /// Permanently removes a member from the node table; its ID is never reused. Without `force`,
    /// the member must own nothing in any live epoch.
    Remove { id: NodeId, force: bool },
    /// Atomically replaces a dead member with a new node of the same name.
    Replace {
        old: NodeId,
        id: NodeId,
        member: Member,
    },
    /// Changes zone, host and weight of a member; begins a new epoch if it owns
    /// blobs.
    Relabel {
        id: NodeId,
        zone: String,
        host: String,
        weight: u32,
    },
    /// Records that an owner holds all blobs that it owns in this epoch (its handoff mark). Older
    /// epochs are retired once every owner has done so.
    HandedOff { id: NodeId, epoch: Epoch },
    /// Replaces the settings; begins a new epoch if placement depends on the change.
    ChangeSettings {
        settings: Settings,
        /// The expected current settings. The command is rejected if they have been changed
        /// concurrently.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        replaces: Option<Box<Settings>>,
    },
    /// Replaces the access rules. Rejected if their revision is no longer `replaces`, because of a
    /// concurrent change.
    #[strum(serialize = "set access rules")]
    SetAccess { text: String, replaces: u64 },
    /// Adds a join token under a name that is not secret. Has no effect if the token already exists
    /// or has expired at the Unix time `now`.
    CreateJoinToken {
        name: u64,
        token: JoinToken,
        now: u64,
    },
    /// Spends a join token on a node that is about to be added. Rejected if the token is used up or
    /// the node has already started.
    SpendJoinToken { name: u64, id: NodeId },
    /// Invalidates all join tokens. Their entries remain, so that the same tokens cannot be created
    /// again.
    RevokeJoinTokens,
    /// Raises the cluster version to one that all members support.
    #[strum(serialize = "raise cluster version")]
    RaiseVersion { version: ClusterVersion },
    /// Replaces the retention rules, with the same revision check as [`Self::SetAccess`].
    #[strum(serialize = "set retention rules")]
    SetRetention { text: String, replaces: u64 },
    /// Adds a pin to each ref that still has the given revision and has not reached its pin limit.
    #[strum(serialize = "add a pin")]
    AddPin {
        refs: Vec<(RefKey, u64)>,
        new: NewPin,
        /// Pins that have expired at this Unix time are dropped.
        now: u64,
    },
    /// Removes one pin from each ref that still has the given revision.
    #[strum(serialize = "remove a pin")]
    RemovePin { refs: Vec<(RefKey, u64)>, id: PinId },
    /// Removes artifact parts from what the refs guarantee, for each ref that still has the given
    /// revision.
    TrimRefs {
        refs: Vec<(RefKey, u64)>,
        parts: ArtifactParts,
        /// Refs that are pinned at this Unix time are not trimmed, as in [`Self::RemoveRefs`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        unless_pinned_at: Option<u64>,
    },
    /// Makes a retention pass due immediately.
    #[strum(serialize = "request a retention pass")]
    RequestPass,
    /// Takes one step of a rotation of the cluster CA.
    #[strum(serialize = "rotate the cluster CA")]
    RotateCa { step: RotationStep },
    /// Ends a retention pass.
    #[strum(serialize = "end a retention pass")]
    EndPass {
        pass: u32,
        /// The value of [`Retention::changed`](super::Retention::changed) when the pass began.
        changed: u64,
        /// The nodes that have marked all their copies of retained blobs.
        nodes: BTreeSet<NodeId>,
        usage: Usage,
    },
    /// Purges the action results that match the filter, on all nodes. The purge number is derived
    /// from the Unix time `at`.
    #[strum(serialize = "remove action results")]
    PurgeResultsAt { results: ResultFilter, at: u64 },
    /// Purges one blob, identified by one hash or by one hash per digest function. `at` is the Unix
    /// time of the purge.
    #[strum(serialize = "purge a blob")]
    PurgeBlob {
        hashes: BTreeSet<ContentHash>,
        at: u64,
    },
    /// Lifts the purges with these hashes. Rejected if one of them is not purged.
    LiftPurges { hashes: BTreeSet<ContentHash> },
    /// Records that a member has erased the blobs of all purges up to this number from its disk.
    BlobsErased { id: NodeId, number: u64 },
    /// Suspends chunking while a purge searches for chunks. Its revision identifies the search.
    BeginChunkSearch,
    /// Abandons a chunk search without purging anything.
    EndChunkSearch { search: u64 },
    /// Ends a chunk search and purges the blobs. If `list` is given, also starts erasing the chunks
    /// listed in that blob.
    PurgeChunkedBlobs {
        search: u64,
        blobs: Vec<BTreeSet<ContentHash>>,
        list: Option<Digest>,
        at: u64,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        proof: Option<ChunkProof>,
    },
    /// Adds, replaces or removes an upstream.
    #[strum(serialize = "set an upstream")]
    SetUpstream {
        name: String,
        upstream: Option<Box<Upstream>>,
    },
    /// Changes the state of the archive.
    #[strum(serialize = "change the archive")]
    ChangeArchive { step: ArchiveStep },
    /// Records that an archive contains the closure of each ref that still has the given revision.
    /// `round` is `None` if this is known from a backup.
    ArchiveRefs {
        refs: Vec<(RefKey, u64)>,
        archive: ArchiveId,
        round: Option<u64>,
    },
    /// Marks refs as no longer archived, unless they are pinned at the Unix time `now`.
    UnarchiveRefs {
        refs: Vec<(RefKey, u64)>,
        round: u64,
        now: u64,
    },
    /// Records the `damaged` refs, and clears the damage records of the `healed` ones.
    #[strum(serialize = "report damaged refs")]
    ReportDamage {
        damaged: Vec<(RefKey, Damage)>,
        healed: Vec<RefKey>,
    },
    /// A push, or a copy from an upstream, which [`Push::decide`] may drop.
    #[strum(serialize = "publish refs")]
    Publish(Push),
    /// Sets or removes refs on behalf of an operator, except for those that are pinned at the Unix
    /// time `now`. The rules for pushes do not apply.
    ReplaceRefs {
        refs: Vec<Replacement>,
        why: String,
        now: u64,
    },
    /// Adds flags to refs that an earlier cluster version has written, and moves their pins to
    /// releases. Each ref has to have the given revision.
    UpgradeRefs { refs: Vec<(RefKey, u64, RefFlags)> },
    /// Adds many pins as [`Self::AddPin`] would, skipping pins that have expired at the Unix time
    /// `now`.
    RestorePins { batch: PinBatch, now: u64 },
    /// Blocks pushes of these targets under these keys, or lifts their blocks if `block` is `None`.
    BlockPushes {
        pushes: Vec<(RefKey, Digest)>,
        block: Option<Block>,
    },
    /// Applies a command, and records in the history what it has changed. The description is
    /// recorded only if the cluster state has changed, or if the command is a [`Self::Note`].
    #[strum(serialize = "add to the history")]
    Recorded {
        author: Author,
        /// The cluster time in Unix seconds, set by the leader.
        at: u64,
        description: Option<Description>,
        command: Box<Self>,
    },
    /// Changes nothing. Inside [`Self::Recorded`], it describes a change that is made outside Raft.
    #[strum(serialize = "add to the history")]
    Note,
    /// Atomically changes client tokens, and the access rules if `rules` is given. Rejected if the
    /// revision of the access rules is no longer `replaces`.
    #[strum(serialize = "edit client tokens")]
    EditTokens {
        edit: TokenEdit,
        rules: Option<String>,
        replaces: u64,
    },
    /// Adds the token of a person who has signed in.
    SignIn {
        name: String,
        token: Arc<ClientToken>,
        /// The checklist to which the token's matches refer.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        checklist: Option<Arc<Checklist>>,
    },
    /// Records the Unix times at which tokens were used, or with `None` forgets their uses.
    #[strum(serialize = "record uses of tokens")]
    TokensUsed { uses: Vec<(String, Option<u64>)> },
    /// Forgets the request IDs of the proposals that were applied before this log index.
    #[strum(serialize = "expire request ids")]
    ExpireRequests { before: u64 },
    /// Lets rules retain refs that were pushed beyond the limit of the build reserve. Each ref has
    /// to have the given revision.
    RetainRefs { refs: Vec<(RefKey, u64)> },
    /// Makes the quorums of action results and key-value entries independent of `write_quorum`. The
    /// leader proposes it once, when no node of an earlier release can be a member any more.
    AdoptMajorities,
    /// A command that only earlier releases propose. It is encoded under its own name.
    #[serde(skip)]
    Superseded(Superseded),
}

impl Command {
    /// Returns the command without its [`Self::Recorded`] wrapper.
    #[must_use]
    pub fn inner(&self) -> &Self {
        match self {
            Self::Recorded { command, .. } => command,
            command => command,
        }
    }

    /// Returns `true` if the command changes refs rather than the cluster state.
    #[must_use]
    pub fn is_about_refs(&self) -> bool {
        matches!(
            self.inner(),
            Self::Publish(_)
                | Self::ReplaceRefs { .. }
                | Self::UpgradeRefs { .. }
                | Self::RestorePins { .. }
                | Self::RemoveRefs { .. }
                | Self::AddPin { .. }
                | Self::RemovePin { .. }
                | Self::TrimRefs { .. }
                | Self::ArchiveRefs { .. }
                | Self::UnarchiveRefs { .. }
                | Self::RetainRefs { .. }
        )
    }

    /// Returns `true` if the command may take something away from clients, so that its author has to
    /// know when it is in force on every node.
    #[must_use]
    pub fn withdraws(&self) -> bool {
        match self.inner() {
            Self::EditTokens { edit, .. } => !edit.remove.is_empty(),
            Self::BlockPushes { block, .. } => block.is_some(),
            Self::SetUpstream { upstream, .. } => upstream.is_none(),
            command => matches!(
                command,
                Self::SetAccess { .. }
                    | Self::RemoveRefs { .. }
                    | Self::ReplaceRefs { .. }
                    | Self::PurgeResultsAt { .. }
                    | Self::PurgeBlob { .. }
                    | Self::PurgeChunkedBlobs { .. }
            ),
        }
    }

    /// Replaces the proposer's timestamps with the cluster time. The leader calls this before
    /// appending the command to the log.
    pub fn set_time(&mut self, time: ClusterTime) {
        match self {
            Self::Recorded { at, command, .. } => {
                *at = time.latest;
                command.set_time(time);
            }
            Self::Publish(Push { value, now, .. }) => {
                (value.pushed_at, *now) = (time.latest, time.earliest);
            }
            Self::RemoveRefs {
                unless_pinned_at: Some(now),
                ..
            }
            | Self::TrimRefs {
                unless_pinned_at: Some(now),
                ..
            }
            | Self::UnarchiveRefs { now, .. }
            | Self::ReplaceRefs { now, .. }
            | Self::RestorePins { now, .. }
            | Self::AddPin { now, .. } => *now = time.earliest,
            _ => {}
        }
    }

    /// Returns the cluster version from which this command, with the fields that it uses, may be
    /// proposed. A node that does not know the command cannot continue once it is in the log.
    fn needs(&self) -> ClusterVersion {
        match self.inner() {
            Self::InitCluster { .. } | Self::Announce { .. } | Self::RaiseVersion { .. } => {
                ClusterVersion::ANY
            }
            Self::ChangeSettings { settings, .. } if settings.ref_reads == ReadMode::Available => {
                ClusterVersion::NEWEST
            }
            _ => ClusterVersion::PREVIOUS,
        }
    }

    /// Fails with the reason if this command may not be proposed at a cluster version.
    pub fn check_version(&self, version: ClusterVersion) -> Result<(), String> {
        match self.needs() {
            needed if needed <= version => Ok(()),
            ClusterVersion::NEWEST => Err(
                "nodes of the previous release cannot read this change: when all nodes are \
                 upgraded, and you will not roll back, run `weir finalize`"
                    .into(),
            ),
            _ => {
                Err("this node has not received the cluster's current state yet; try again".into())
            }
        }
    }

    /// Builds the command that removes refs, unless they are pinned at the Unix time `unless_pinned_at`.
    #[must_use]
    pub fn removal(refs: Vec<(RefKey, u64)>, why: &str, unless_pinned_at: Option<u64>) -> Self {
        Self::RemoveRefs {
            refs,
            why: why.into(),
            unless_pinned_at,
        }
    }

    /// Returns the total size of the command's text fields, which is nearly all of the size of a
    /// large command.
    #[must_use]
    pub fn text_bytes(&self) -> usize {
        match self {
            Self::Recorded {
                description,
                command,
                ..
            } => command.text_bytes() + description.as_ref().map_or(0, Description::text_bytes),
            Self::Publish(push) => push.names.iter().map(|name| name.key.text_bytes()).sum(),
            Self::ReplaceRefs { refs, .. } => {
                let pins = refs
                    .iter()
                    .flat_map(|replacement| &replacement.with)
                    .flat_map(|row| row.pins());
                let pins = pins.map(|(id, pin)| id.name.len() + id.owner.len() + pin.note.len());
                refs.iter()
                    .map(|replacement| replacement.key.text_bytes())
                    .chain(pins)
                    .sum()
            }
            Self::RestorePins { batch, .. } => batch.text_bytes(),
            Self::EditTokens { edit, rules, .. } => {
                edit.text_bytes() + rules.as_ref().map_or(0, String::len)
            }
            Self::SignIn {
                name,
                token,
                checklist,
            } => token.bytes(name) + checklist.as_deref().map_or(0, checklist_bytes),
            Self::TokensUsed { uses } => uses.iter().map(|(name, _)| name.len()).sum(),
            Self::UpgradeRefs { refs } => refs.iter().map(|(key, ..)| key.text_bytes()).sum(),
            Self::BlockPushes { pushes, .. } => {
                pushes.iter().map(|(key, _)| key.text_bytes()).sum()
            }
            Self::Superseded(command) => command.text_bytes(),
            Self::RemoveRefs { refs, .. }
            | Self::AddPin { refs, .. }
            | Self::RemovePin { refs, .. }
            | Self::ArchiveRefs { refs, .. }
            | Self::UnarchiveRefs { refs, .. }
            | Self::RetainRefs { refs }
            | Self::TrimRefs { refs, .. } => refs.iter().map(|(key, _)| key.text_bytes()).sum(),
            Self::ReportDamage { damaged, healed } => {
                let keys = damaged.iter().map(|(key, _)| key).chain(healed);
                keys.map(RefKey::text_bytes).sum()
            }
            Self::SetAccess { text, .. }
            | Self::SetRetention { text, .. }
            | Self::InitCluster { access: text, .. } => text.len(),
            // These commands are small, because the length of labels is limited.
            Self::AddMember { .. }
            | Self::Announce { .. }
            | Self::Activate { .. }
            | Self::Drain { .. }
            | Self::Remove { .. }
            | Self::Replace { .. }
            | Self::Relabel { .. }
            | Self::HandedOff { .. }
            | Self::ChangeSettings { .. }
            | Self::CreateJoinToken { .. }
            | Self::SpendJoinToken { .. }
            | Self::RevokeJoinTokens
            | Self::RotateCa { .. }
            | Self::RaiseVersion { .. }
            | Self::RequestPass
            | Self::EndPass { .. }
            | Self::PurgeBlob { .. }
            | Self::LiftPurges { .. }
            | Self::BlobsErased { .. }
            | Self::BeginChunkSearch
            | Self::EndChunkSearch { .. }
            | Self::PurgeChunkedBlobs { .. }
            | Self::SetUpstream { .. }
            | Self::ChangeArchive { .. }
            | Self::PurgeResultsAt { .. }
            | Self::ExpireRequests { .. }
            | Self::AdoptMajorities
            | Self::Note => 0,
        }
    }
}

/// Response to a command.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Response {
    /// The command was applied at this revision.
    Done { revision: u64 },
    /// The command was rejected for this reason, and nothing changed.
    Refused { reason: String },
}
