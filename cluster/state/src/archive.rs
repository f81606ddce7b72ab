//! Agreed part of the archive: where the bucket is, and which of its packs must not be relied on.
//!
//! Buckets offer no transactions, so Raft orders the two decisions that conflict: "this ref is
//! archived", which relies on packs, and "this pack is retired", after which it gets deleted. Both
//! name the round that made them, and the beginning of a round invalidates all earlier ones
//! (docs/adr/0032).

pub mod signing;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use self::signing::Signing;
use super::{ClusterState, Ref, upstreams::MAX_CONFIG_BYTES};

/// Most retired packs: 640 GiB of garbage in one grace period, and 150 KB of state.
pub const MAX_RETIRED_PACKS: usize = 10_000;

/// Longest text in an [`ArchiveProgress`].
pub const MAX_ERROR_BYTES: usize = 1_000;

/// [`ArchiveConfig::scrub_bytes`] unless an operator sets it.
pub const DEFAULT_SCRUB_BYTES: u64 = 1 << 30;

/// Backups that [`History`] remembers one by one: far more than can be in flight.
const OWN_BACKUPS: usize = 32;

/// Id of an archive. It is stored in the bucket, so it follows a copy to another place.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ArchiveId(pub u32);

/// Id of a pack. It is random, so no pack is ever written twice.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PackId(pub u64);

/// The location of an archive, and how to reach it. It holds no secret.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BucketConfig {
    /// `s3://BUCKET/PREFIX`.
    pub url: String,
    /// URL of the service; none for Amazon S3.
    pub endpoint: Option<String>,
    pub region: String,
    /// CA certificates in PEM, trusted instead of the system's.
    pub ca: Option<String>,
    pub credentials: CredentialSource,
}

/// The place where each node finds the credentials for the bucket.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
pub enum CredentialSource {
    File { path: String, profile: String },
    Environment,
    InstanceMetadata,
    WebIdentity,
    Container,
}

impl CredentialSource {
    /// The sources that are not files, with their names in commands and reports.
    pub const NAMED: [(&str, Self); 4] = [
        ("environment", Self::Environment),
        ("instance-metadata", Self::InstanceMetadata),
        ("web-identity", Self::WebIdentity),
        ("container", Self::Container),
    ];

    /// The source of this name, unless it is a path.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        let mut sources = Self::NAMED.into_iter();
        sources.find_map(|(known, source)| (known == name).then_some(source))
    }

    /// Its name, or the path of its file.
    #[must_use]
    pub fn name(&self) -> &str {
        if let Self::File { path, .. } = self {
            return path;
        }
        let found = Self::NAMED.into_iter().find(|(_, source)| source == self);
        found.map_or("", |(name, _)| name)
    }

    #[must_use]
    pub fn profile(&self) -> Option<&str> {
        match self {
            Self::File { profile, .. } => Some(profile),
            _ => None,
        }
    }

    /// The cluster version that has it.
    #[must_use]
    pub fn needs(&self) -> super::ClusterVersion {
        match self {
            Self::WebIdentity | Self::Container => super::ClusterVersion::CLOUD_ROLES,
            _ => super::ClusterVersion::OUTSIDE_SOURCES,
        }
    }
}

/// The operator's choices for the archive.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ArchiveConfig {
    pub id: ArchiveId,
    pub bucket: BucketConfig,
    /// Time for which retired packs and older backups stay in the bucket.
    pub grace_seconds: u32,
    /// Longest time between two backups of the cluster's state.
    pub backup_seconds: u32,
    /// Bytes that the scrub reads per day, 0 for none; by default [`DEFAULT_SCRUB_BYTES`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scrub_bytes: Option<u64>,
}

/// Id of a backup in the bucket.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupId {
    /// Its place in the order of backups, from 1; 0 for all that earlier cluster versions wrote.
    pub sequence: u64,
    /// Random, since two copies of a cluster would choose the same sequence number.
    pub token: u64,
}

/// The backups that hold nothing which this state does not know.
///
/// An id is recorded after its backup was composed and before it is written. So a state that has
/// the id is at least as new as the backup, from whatever snapshot it was started.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct History {
    /// All backups up to this sequence number.
    settled: Option<u64>,
    /// Later ones that this cluster has written, or may have.
    own: BTreeSet<BackupId>,
}

/// The last pack that the scrub has read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScrubPosition {
    pub pack: PackId,
    /// Bytes that were read, and the Unix second. Together they decide when the next pack is due.
    pub bytes: u64,
    pub at: u64,
}

/// Agreed state of the archive.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Archive {
    pub config: ArchiveConfig,
    /// The only round whose decisions are accepted: the revision at which it began.
    pub round: u64,
    /// Number of requests for a full round; see [`ArchiveProgress::covered`].
    pub requested: u64,
    /// Packs that nothing new may rely on, each with the Unix second since when.
    pub retired: BTreeMap<PackId, u64>,
    pub progress: ArchiveProgress,
    #[serde(default, skip_serializing_if = "History::is_empty")]
    pub history: History,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scrubbed: Option<ScrubPosition>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signing: Option<Signing>,
}

/// The latest report of the node that writes the archive. Times are Unix seconds, 0 for never.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ArchiveProgress {
    pub archived_refs: u64,
    /// Refs that should be archived and are not yet.
    pub waiting_refs: u64,
    /// Time since which some ref has been waiting.
    pub waiting_since: u64,
    /// Archived refs with a blob that is neither in the bucket nor on the nodes.
    pub damaged_refs: u64,
    /// Packs in the bucket, retired ones included, and their size.
    pub packs: u64,
    pub pack_bytes: u64,
    pub backup_at: u64,
    /// Time of the last garbage collection.
    pub collected_at: u64,
    /// Number of the last purge whose blobs are gone from the bucket.
    pub erased_purge: u64,
    /// [`Archive::requested`] at the start of the last full round that ended, even in an error.
    pub covered: u64,
    /// The reason why the last round failed, if it did.
    pub error: Option<String>,
    /// [`Retention::pinned`](super::Retention::pinned) as of the last backup.
    #[serde(default, skip_serializing_if = "super::is_zero")]
    pub pinned: u64,
    /// Why the bucket has refused to delete garbage in the last collection, if it has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undeleted: Option<String>,
    /// The number of a purge, and what the bucket still holds of its blobs, and why. While
    /// [`Self::erased_purge`] is behind that number, this is the obstacle.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub purge_remains: Option<(u64, String)>,
}

/// A change of [`Archive`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum ArchiveStep {
    /// Turns the archive on, or changes its options. Under another id, no ref is archived any more.
    Configure { config: Box<ArchiveConfig> },
    /// Turns it off. Rejected if the next retention pass is no longer `pass`, for which the
    /// archived blobs were marked on the nodes.
    Remove { pass: Option<u32> },
    /// Requests a full round, with a backup and garbage collection.
    Request,
    /// Begins a round.
    Begin,
    /// Retires packs as of a Unix second, which never moves forward. The second 0
    /// allows their deletion. Without a round, they were found damaged.
    Retire {
        round: Option<u64>,
        packs: Vec<PackId>,
        at: u64,
    },
    /// Forgets retired packs that are no longer in the bucket.
    Forget { packs: Vec<PackId> },
    /// Reports on a round.
    Report {
        round: u64,
        progress: Box<ArchiveProgress>,
    },
    /// Announces a backup.
    Reserve { round: u64, backup: BackupId },
    /// Records that the backups up to a sequence number are merged or discarded.
    Settle { sequence: u64 },
    /// Moves the scrub on.
    Scrubbed { position: ScrubPosition },
    /// Replaces [`Archive::signing`], if that still has the same revision. Without a key, the
    /// current one stays.
    ChangeSigning { signing: Box<Signing> },
}

impl ArchiveStep {
    pub(super) fn needs_deletion_proofs(&self) -> bool {
        match self {
            Self::Reserve { .. } | Self::Settle { .. } | Self::Scrubbed { .. } => true,
            Self::Configure { config } => config.scrub_bytes.is_some(),
            Self::Report { progress, .. } => {
                let has_text = progress.undeleted.is_some() || progress.purge_remains.is_some();
                has_text || progress.pinned > 0
            }
            _ => false,
        }
    }
}

impl ArchiveProgress {
    /// What the bucket holds of purged blobs after a collection for this purge.
    #[must_use]
    pub fn remains_of(&self, purge: u64) -> Option<&str> {
        let remains = self
            .purge_remains
            .as_ref()
            .filter(|(number, _)| *number == purge);
        remains.map(|(_, text)| &**text)
    }
}

impl History {
    /// The history of a cluster that starts from this backup.
    #[must_use]
    pub fn up_to(sequence: u64) -> Self {
        Self {
            settled: Some(sequence),
            own: BTreeSet::new(),
        }
    }

    #[must_use]
    pub fn contains(&self, backup: BackupId) -> bool {
        self.settled >= Some(backup.sequence) || self.own.contains(&backup)
    }

    /// The highest sequence number that may be in use.
    #[must_use]
    pub fn last(&self) -> u64 {
        let own = self.own.last().map(|backup| backup.sequence);
        own.max(self.settled).unwrap_or(0)
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    fn reserve(&mut self, backup: BackupId) {
        self.own.insert(backup);
        // A round has checked the bucket, so nothing from before sequence numbers is left out.
        self.settle(backup.sequence.saturating_sub(OWN_BACKUPS as u64));
    }

    fn settle(&mut self, sequence: u64) {
        self.settled = self.settled.max(Some(sequence));
        self.own.retain(|backup| backup.sequence > sequence);
    }
}

impl Archive {
    /// An archive whose first round is still to come.
    #[must_use]
    pub fn new(config: ArchiveConfig) -> Self {
        Self {
            config,
            round: 0,
            requested: 1,
            retired: BTreeMap::new(),
            progress: ArchiveProgress::default(),
            history: History::default(),
            scrubbed: None,
            signing: None,
        }
    }

    pub(super) fn check_round(&self, round: Option<u64>) -> Result<(), String> {
        match round.is_none_or(|round| round == self.round) {
            true => Ok(()),
            false => Err("another round of archiving has begun".into()),
        }
    }
}

impl BucketConfig {
    fn text_bytes(&self) -> usize {
        let credentials = match &self.credentials {
            CredentialSource::File { path, profile } => path.len() + profile.len(),
            _ => 0,
        };
        let texts = self.endpoint.iter().chain(&self.ca);
        let texts = texts.chain([&self.url, &self.region]);
        credentials + texts.map(String::len).sum::<usize>()
    }
}

impl ClusterState {
    /// `true` if the closure of a ref is in the cluster's archive, so that the nodes may evict it.
    #[must_use]
    pub fn is_archived(&self, found: &Ref) -> bool {
        let archive = self.archive.as_ref();
        archive.is_some_and(|archive| found.archive == Some(archive.config.id))
    }
}

/// The error of operations that need an archive.
pub const NO_ARCHIVE: &str = "the cluster has no archive; see `weir archive set --help`";

/// Applies a step whose log index is `revision`.
pub(super) fn apply(
    state: &mut ClusterState,
    step: ArchiveStep,
    revision: u64,
) -> Result<(), String> {
    if let ArchiveStep::Configure { config } = step {
        return configure(state, *config, revision);
    }
    let archive = state.archive.as_mut().ok_or(NO_ARCHIVE)?;
    match step {
        ArchiveStep::Configure { .. } | ArchiveStep::Request => archive.requested += 1,
        ArchiveStep::Remove { pass } => {
            if pass.is_some_and(|pass| pass != state.retention.next_pass()) {
                return Err("a retention pass has ended meanwhile".into());
            }
            state.archive = None;
            // The current pass has skipped the archived refs, so it must not end.
            state.retention.changed = revision;
        }
        ArchiveStep::Begin => archive.round = revision,
        ArchiveStep::Retire { round, packs, at } => {
            archive.check_round(round)?;
            let new = packs.iter().filter(|id| !archive.retired.contains_key(id));
            if archive.retired.len() + new.count() > MAX_RETIRED_PACKS {
                return Err(format!(
                    "more than {MAX_RETIRED_PACKS} packs would be waiting for deletion"
                ));
            }
            for pack in packs {
                let since = archive.retired.entry(pack).or_insert(at);
                *since = at.min(*since);
            }
            if round.is_none() {
                // The current round may rely on them.
                archive.round = revision;
            }
        }
        ArchiveStep::Forget { packs } => {
            for pack in &packs {
                archive.retired.remove(pack);
            }
        }
        ArchiveStep::Report { round, progress } => {
            archive.check_round(Some(round))?;
            let remains = progress.purge_remains.as_ref().map(|(_, text)| text);
            let texts = [
                progress.error.as_ref(),
                progress.undeleted.as_ref(),
                remains,
            ];
            if texts
                .into_iter()
                .flatten()
                .any(|it| it.len() > MAX_ERROR_BYTES)
            {
                return Err(format!("the error exceeds {MAX_ERROR_BYTES} bytes"));
            }
            archive.progress = *progress;
        }
        ArchiveStep::Reserve { round, backup } => {
            archive.check_round(Some(round))?;
            // The number is chosen before the backup is composed, so a former leader cannot put an
            // older state after a newer one.
            if archive.signing.is_some() && backup.sequence <= archive.history.last() {
                return Err("another backup has been written meanwhile".into());
            }
            archive.history.reserve(backup);
        }
        ArchiveStep::Settle { sequence } => archive.history.settle(sequence),
        ArchiveStep::Scrubbed { position } => archive.scrubbed = Some(position),
        ArchiveStep::ChangeSigning { signing } => archive.change_signing(*signing, revision)?,
    }
    Ok(())
}

fn configure(state: &mut ClusterState, config: ArchiveConfig, revision: u64) -> Result<(), String> {
    if config.bucket.text_bytes() > MAX_CONFIG_BYTES {
        return Err(format!(
            "the URLs, paths and CA certificates exceed {MAX_CONFIG_BYTES} bytes"
        ));
    }
    match &mut state.archive {
        Some(archive) if archive.config.id == config.id => {
            archive.config = config;
            archive.round = revision;
            archive.requested += 1;
        }
        archive => {
            if archive.replace(Archive::new(config)).is_some() {
                // As for a removal.
                state.retention.changed = revision;
            }
        }
    }
    Ok(())
}
