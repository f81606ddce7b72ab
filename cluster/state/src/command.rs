//! Commands: the changes of agreed state that Raft carries.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use weir_core::{ClusterId, Digest, Epoch, NodeId};

use super::{
    ChunkProof, ClusterVersion, ContentHash, JoinToken, Member, NewPin, Pin, PinId, RefKey,
    RefValue, ResultFilter, Settings,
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

/// Id of a proposal, so that one that is sent again is not applied again.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct RequestId(pub u128);

/// The time according to the voters' clocks, in Unix seconds. The bounds are equal unless an even
/// number of clocks is split evenly; each use takes the one that keeps data longer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClusterTime {
    pub earliest: u64,
    pub latest: u64,
}

/// A change of agreed state.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Command {
    /// Creates the cluster, with its id, version, settings and access rules. Once only.
    InitCluster {
        cluster: ClusterId,
        version: ClusterVersion,
        settings: Settings,
        access: String,
    },
    /// Points every key at one value, in one step, apart from those that are pinned at the value's
    /// time.
    SetRefs { keys: Vec<RefKey>, value: RefValue },
    /// The same for a push that happens now: the leader sets its times ([`Self::set_time`]).
    PushRefs {
        keys: Vec<RefKey>,
        value: RefValue,
        /// Refs stay that are pinned at this Unix second.
        now: u64,
    },
    /// Removes refs, each only if it still has the given revision.
    RemoveRefs {
        refs: Vec<(RefKey, u64)>,
        /// The reason, for people; empty if an older version wrote it.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        why: String,
        /// Refs stay that are pinned at this Unix second: a pin does not change the revision.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        unless_pinned_at: Option<u64>,
    },
    /// Enters a node in the node table as joining. Rejected if its name is taken.
    AddMember { id: NodeId, member: Member },
    /// Announces a start of a member, with its current addresses. Rejected unless it
    /// follows the start that the node table knows: anything else comes from an older
    /// copy of its data directory.
    Announce {
        id: NodeId,
        peer_address: String,
        client_address: String,
        admin_address: String,
        /// Id of this start of the process: random, never zero.
        boot: u64,
        /// Earlier starts that its data directory knows.
        known_boots: Vec<u64>,
    },
    /// Makes joining members active and begins a new epoch with all active members.
    Activate { nodes: Vec<NodeId> },
    /// Drains a member: it owns nothing any more, so that it can leave without loss. Or
    /// ends that (`on` false). Begins a new epoch.
    Drain { id: NodeId, on: bool },
    /// Takes a member out of the node table for ever; its id never comes back.
    /// Without `force`, only one that owns nothing in any epoch alive.
    Remove { id: NodeId, force: bool },
    /// Replaces a dead member by a new node of the same name, in one step.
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
    /// Handoff mark: an owner holds all that it owns in this epoch. When every
    /// owner has set it, older epochs are retired.
    HandedOff { id: NodeId, epoch: Epoch },
    /// Replaces the settings; begins a new epoch if placement depends on the change.
    ChangeSettings {
        settings: Settings,
        /// Rejected if the settings are no longer these: somebody else has changed them.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        replaces: Option<Box<Settings>>,
    },
    /// Replaces the access rules. Rejected if they are no longer of the revision `replaces`:
    /// somebody else has changed them.
    SetAccess { text: String, replaces: u64 },
    /// Adds a join token under a name that is no secret. Nothing changes if it is there
    /// already, or expired at `now` (a Unix second).
    CreateJoinToken {
        name: u64,
        token: JoinToken,
        now: u64,
    },
    /// Spends a join token for a node that is about to be added. Rejected if it is used up,
    /// or the node has started already.
    SpendJoinToken { name: u64, id: NodeId },
    /// Makes all join tokens useless. They stay known, so that none is created again.
    RevokeJoinTokens,
    /// Raises the cluster version, which all members support.
    RaiseVersion { version: ClusterVersion },
    /// Replaces the retention rules, as [`Self::SetAccess`] does the access rules.
    SetRetention { text: String, replaces: u64 },
    /// Overwrites or removes the pin without a name, on each ref only if it still has the given
    /// revision.
    PinRefs {
        refs: Vec<(RefKey, u64)>,
        pin: Option<Pin>,
    },
    /// Adds a pin to each ref that still has the given revision and has room for it.
    AddPin {
        refs: Vec<(RefKey, u64)>,
        new: NewPin,
        /// Pins that have ended at this Unix second are dropped.
        now: u64,
    },
    /// Removes one pin from each ref that still has the given revision.
    RemovePin { refs: Vec<(RefKey, u64)>, id: PinId },
    /// Takes parts of artifacts out of what refs promise, each only if it still has the given
    /// revision.
    TrimRefs {
        refs: Vec<(RefKey, u64)>,
        parts: ArtifactParts,
        /// As for [`Self::RemoveRefs`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        unless_pinned_at: Option<u64>,
    },
    /// Makes a retention pass due at once.
    RequestPass,
    /// Takes one step of a rotation of the cluster CA.
    RotateCa { step: RotationStep },
    /// Ends a retention pass.
    EndPass {
        pass: u32,
        /// [`Retention::changed`](super::Retention::changed) when it began.
        changed: u64,
        /// Nodes that have marked all that they hold of what is kept.
        nodes: BTreeSet<NodeId>,
        usage: Usage,
    },
    /// Removes the action results that fit, wherever they are.
    PurgeResults { results: ResultFilter },
    /// The same at a Unix second, from which its number is derived.
    PurgeResultsAt { results: ResultFilter, at: u64 },
    /// Purges one blob, known by one hash or by one per digest function. `at` is a Unix second.
    PurgeBlob {
        hashes: BTreeSet<ContentHash>,
        at: u64,
    },
    /// Lifts the purges with these hashes. Rejected if one of them is not purged.
    LiftPurges { hashes: BTreeSet<ContentHash> },
    /// A member has erased all purges up to this number from its disk.
    BlobsErased { id: NodeId, number: u64 },
    /// Suspends chunking while a purge searches for chunks. Its revision identifies the search.
    BeginChunkSearch,
    /// Abandons a search.
    EndChunkSearch { search: u64 },
    /// Ends a search, purges blobs, and begins to erase the chunks that the blob `list` names, if
    /// there are any.
    PurgeChunkedBlobs {
        search: u64,
        blobs: Vec<BTreeSet<ContentHash>>,
        list: Option<Digest>,
        at: u64,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        proof: Option<ChunkProof>,
    },
    /// Adds, replaces or removes an upstream.
    SetUpstream {
        name: String,
        upstream: Option<Box<Upstream>>,
    },
    /// As [`Self::PushRefs`] for a copy from an upstream: refs that a client pushed stay, too.
    MirrorRefs {
        keys: Vec<RefKey>,
        value: RefValue,
        now: u64,
    },
    /// Changes the state of the archive.
    ChangeArchive { step: ArchiveStep },
    /// Records that an archive has the closures of refs, each only if it still has the given
    /// revision. Without a round, that is known from a backup.
    ArchiveRefs {
        refs: Vec<(RefKey, u64)>,
        archive: ArchiveId,
        round: Option<u64>,
    },
    /// Ends that for refs that are not pinned at the Unix second `now`.
    UnarchiveRefs {
        refs: Vec<(RefKey, u64)>,
        round: u64,
        now: u64,
    },
    /// Records refs as damaged, and others as no longer damaged.
    ReportDamage {
        damaged: Vec<(RefKey, Damage)>,
        healed: Vec<RefKey>,
    },
    /// A push or a copy from an upstream, which [`Push::decide`] may drop. It takes the place of
    /// [`Self::PushRefs`] and [`Self::MirrorRefs`].
    Publish(Push),
    /// Sets or removes refs for an operator, except for those that are pinned at the Unix second
    /// `now`. The rules for pushes do not apply.
    ReplaceRefs {
        refs: Vec<Replacement>,
        why: String,
        now: u64,
    },
    /// Adds flags to refs that an earlier cluster version has written, and moves their pins to
    /// releases. Each ref has to have the given revision.
    UpgradeRefs { refs: Vec<(RefKey, u64, RefFlags)> },
    /// Adds many pins as [`Self::AddPin`] would, except for those that have ended at the Unix second
    /// `now`.
    RestorePins { batch: PinBatch, now: u64 },
    /// Blocks pushes of these targets under these keys, or lifts their blocks if `block` is `None`.
    BlockPushes {
        pushes: Vec<(RefKey, Digest)>,
        block: Option<Block>,
    },
    /// Applies a command, and records in the history what it has changed. The description is
    /// recorded only if the cluster state has changed, or if the command is a [`Self::Note`].
    Recorded {
        author: Author,
        /// The cluster time as a Unix second, which the leader sets.
        at: u64,
        description: Option<Description>,
        command: Box<Self>,
    },
    /// Changes nothing. Inside [`Self::Recorded`], it describes a change that is made outside Raft.
    Note,
}

impl Command {
    /// The command without its [`Self::Recorded`] wrapper.
    #[must_use]
    pub fn inner(&self) -> &Self {
        match self {
            Self::Recorded { command, .. } => command,
            command => command,
        }
    }

    /// `true` if it changes refs, and not the cluster state.
    #[must_use]
    pub fn is_about_refs(&self) -> bool {
        matches!(
            self.inner(),
            Self::SetRefs { .. }
                | Self::Publish(_)
                | Self::ReplaceRefs { .. }
                | Self::UpgradeRefs { .. }
                | Self::RestorePins { .. }
                | Self::PushRefs { .. }
                | Self::RemoveRefs { .. }
                | Self::PinRefs { .. }
                | Self::AddPin { .. }
                | Self::RemovePin { .. }
                | Self::TrimRefs { .. }
                | Self::MirrorRefs { .. }
                | Self::ArchiveRefs { .. }
                | Self::UnarchiveRefs { .. }
        )
    }

    /// Replaces the proposer's idea of the present, before the leader appends the command to the log.
    pub fn set_time(&mut self, time: ClusterTime) {
        match self {
            Self::Recorded { at, command, .. } => {
                *at = time.latest;
                command.set_time(time);
            }
            Self::Publish(Push { value, now, .. })
            | Self::PushRefs { value, now, .. }
            | Self::MirrorRefs { value, now, .. } => {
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

    /// The cluster version from which on it may be proposed, with the fields that it has.
    /// Nodes that do not know it cannot go on once it is in the log.
    #[must_use]
    pub(super) fn needs(&self) -> ClusterVersion {
        match self {
            Self::Recorded { command, .. } if command.enables_history() => command.needs(),
            Self::Recorded { command, .. } => command.needs().max(ClusterVersion::RELEASES),
            Self::Publish(_)
            | Self::ReplaceRefs { .. }
            | Self::UpgradeRefs { .. }
            | Self::BlockPushes { .. }
            | Self::RestorePins { .. }
            | Self::ChangeArchive {
                step: ArchiveStep::ChangeSigning { .. },
            }
            | Self::Note => ClusterVersion::RELEASES,
            Self::ReportDamage { .. }
            | Self::PurgeResultsAt { .. }
            | Self::PurgeChunkedBlobs { proof: Some(_), .. } => ClusterVersion::DELETION_PROOFS,
            Self::ChangeArchive {
                step: ArchiveStep::Configure { config },
            } if config.bucket.credentials.needs() == ClusterVersion::CLOUD_ROLES => {
                ClusterVersion::CLOUD_ROLES
            }
            Self::ChangeArchive { step } if step.needs_deletion_proofs() => {
                ClusterVersion::DELETION_PROOFS
            }
            Self::SetUpstream {
                upstream: Some(upstream),
                ..
            } if upstream.drop_absent => ClusterVersion::RELEASES,
            Self::ChangeSettings { settings, .. } if !settings.downloads.is_default() => {
                ClusterVersion::OUTSIDE_SOURCES
            }
            Self::ChangeSettings { settings, .. } if settings.compress_between_zones => {
                ClusterVersion::COMPRESSION
            }
            Self::RemoveRefs {
                unless_pinned_at: Some(_),
                ..
            }
            | Self::TrimRefs {
                unless_pinned_at: Some(_),
                ..
            }
            | Self::ChangeSettings {
                replaces: Some(_), ..
            } => ClusterVersion::PRECONDITIONS,
            Self::RemoveRefs { why, .. } if !why.is_empty() => ClusterVersion::RETENTION,
            Self::InitCluster { .. }
            | Self::SetRefs { .. }
            | Self::RemoveRefs { .. }
            | Self::AddMember { .. }
            | Self::Announce { .. }
            | Self::Activate { .. }
            | Self::Drain { .. }
            | Self::Remove { .. }
            | Self::Replace { .. }
            | Self::Relabel { .. }
            | Self::HandedOff { .. }
            | Self::ChangeSettings { .. }
            | Self::SetAccess { .. }
            | Self::CreateJoinToken { .. }
            | Self::SpendJoinToken { .. }
            | Self::RaiseVersion { .. } => ClusterVersion::ANY,
            Self::SetRetention { .. }
            | Self::PinRefs { .. }
            | Self::TrimRefs { .. }
            | Self::RequestPass
            | Self::EndPass { .. } => ClusterVersion::RETENTION,
            Self::PurgeResults { .. } => ClusterVersion::ACTION_CACHE,
            Self::PurgeBlob { .. } | Self::LiftPurges { .. } | Self::BlobsErased { .. } => {
                ClusterVersion::BLOB_PURGES
            }
            Self::BeginChunkSearch
            | Self::EndChunkSearch { .. }
            | Self::PurgeChunkedBlobs { .. } => ClusterVersion::CHUNKING,
            Self::RotateCa { .. } => ClusterVersion::CA_ROTATION,
            Self::RevokeJoinTokens => ClusterVersion::REVOCATION,
            Self::PushRefs { .. } => ClusterVersion::CLUSTER_TIME,
            Self::AddPin { .. } | Self::RemovePin { .. } => ClusterVersion::NAMED_PINS,
            Self::SetUpstream { .. }
            | Self::MirrorRefs { .. }
            | Self::ChangeArchive { .. }
            | Self::ArchiveRefs { .. }
            | Self::UnarchiveRefs { .. } => ClusterVersion::OUTSIDE_SOURCES,
        }
    }

    /// Bytes of text in the command: nearly all of the size of a large one.
    #[must_use]
    pub fn text_bytes(&self) -> usize {
        match self {
            Self::Recorded {
                description,
                command,
                ..
            } => command.text_bytes() + description.as_ref().map_or(0, Description::text_bytes),
            Self::Publish(push) => push.names.iter().map(|it| it.key.text_bytes()).sum(),
            Self::ReplaceRefs { refs, .. } => {
                let pins = refs
                    .iter()
                    .flat_map(|it| &it.with)
                    .flat_map(|row| row.pins());
                let pins = pins.map(|(id, pin)| id.name.len() + id.owner.len() + pin.note.len());
                refs.iter().map(|it| it.key.text_bytes()).chain(pins).sum()
            }
            Self::RestorePins { batch, .. } => batch.text_bytes(),
            Self::UpgradeRefs { refs } => refs.iter().map(|(key, ..)| key.text_bytes()).sum(),
            Self::BlockPushes { pushes, .. } => {
                pushes.iter().map(|(key, _)| key.text_bytes()).sum()
            }
            Self::SetRefs { keys, .. }
            | Self::PushRefs { keys, .. }
            | Self::MirrorRefs { keys, .. } => keys.iter().map(RefKey::text_bytes).sum(),
            Self::RemoveRefs { refs, .. }
            | Self::PinRefs { refs, .. }
            | Self::AddPin { refs, .. }
            | Self::RemovePin { refs, .. }
            | Self::ArchiveRefs { refs, .. }
            | Self::UnarchiveRefs { refs, .. }
            | Self::TrimRefs { refs, .. } => refs.iter().map(|(key, _)| key.text_bytes()).sum(),
            Self::ReportDamage { damaged, healed } => {
                let keys = damaged.iter().map(|(key, _)| key).chain(healed);
                keys.map(RefKey::text_bytes).sum()
            }
            Self::SetAccess { text, .. }
            | Self::SetRetention { text, .. }
            | Self::InitCluster { access: text, .. } => text.len(),
            // Held to less by the limits on labels.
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
            | Self::Note
            | Self::PurgeResults { .. } => 0,
        }
    }
}

/// Response to a command.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Response {
    /// Done, with the revision of the write.
    Done { revision: u64 },
    /// Rejected: nothing changed, for this reason.
    Refused { reason: String },
}
