//! The agreed state of the archive: the bucket's location, and the packs that must not be relied
//! on.
//!
//! Buckets have no transactions, so Raft orders the two decisions that conflict: "this ref is
//! archived", which relies on packs, and "this pack is retired", after which the pack is deleted.
//! Each decision names the archiving round that made it, and starting a round invalidates all
//! earlier rounds (docs/design/archive.md#rounds-and-garbage-collection).

pub mod signing;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use self::signing::Signing;
use super::{ClusterState, Ref, upstreams::MAX_CONFIG_BYTES};

/// Maximum number of retired packs. This allows 640 GiB of garbage in one grace period, and takes
/// 150 KB of state.
pub const MAX_RETIRED_PACKS: usize = 10_000;

/// Maximum length of an error message in an [`ArchiveProgress`], in bytes.
pub const MAX_ERROR_BYTES: usize = 1_000;

/// Default value of [`ArchiveConfig::scrub_bytes`].
pub const DEFAULT_SCRUB_BYTES: u64 = 1 << 30;

/// Number of recent backups that [`History`] records individually. This is far more than can be in
/// flight.
const MAX_OWN_BACKUPS: usize = 32;

/// The ID of an archive. It is stored in the bucket, so a copy of the bucket has the same ID.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ArchiveId(pub u32);

/// The ID of a pack. IDs are random, so no pack is ever overwritten.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PackId(pub u64);

/// The location of an archive and how to connect to it. Contains no secrets.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BucketConfig {
    /// The archive's location, as `s3://BUCKET/PREFIX`.
    pub url: String,
    /// URL of the object storage service, or `None` for Amazon S3.
    pub endpoint: Option<String>,
    pub region: String,
    /// CA certificates in PEM, trusted instead of the system's.
    pub ca: Option<String>,
    pub credentials: CredentialSource,
}

/// The source from which each node obtains the credentials for the bucket.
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
    /// The credential sources other than files, with their names in commands and reports.
    pub const NAMED: [(&str, Self); 4] = [
        ("environment", Self::Environment),
        ("instance-metadata", Self::InstanceMetadata),
        ("web-identity", Self::WebIdentity),
        ("container", Self::Container),
    ];

    /// Returns the credential source with this name, or `None` if `name` is not a keyword and so
    /// may be a path.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        let mut sources = Self::NAMED.into_iter();
        sources.find_map(|(known, source)| (known == name).then_some(source))
    }

    /// Returns the source's keyword, or the path of its credentials file.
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
}

/// The archive's configuration, as set by an operator.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ArchiveConfig {
    pub id: ArchiveId,
    pub bucket: BucketConfig,
    /// Time for which retired packs and older backups stay in the bucket.
    pub grace_seconds: u32,
    /// Maximum interval between two backups of the cluster's state.
    pub backup_seconds: u32,
    /// Number of bytes that the archive scrub reads per day, or 0 to disable it. Defaults to
    /// [`DEFAULT_SCRUB_BYTES`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scrub_bytes: Option<u64>,
}

/// Id of a backup in the bucket.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupId {
    /// The backup's sequence number, starting at 1. It is 0 for all backups written by earlier
    /// cluster versions.
    pub sequence: u64,
    /// A random number that distinguishes backups from two copies of a cluster, which would choose
    /// the same sequence number.
    pub token: u64,
}

/// The set of backups whose content is already reflected in this cluster state.
///
/// A backup's ID is recorded after the backup is composed and before it is written. A state that
/// contains the ID is therefore at least as new as the backup, whichever snapshot it started from.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct History {
    /// Sequence number up to which all backups are in the set.
    settled: Option<u64>,
    /// Later backups that this cluster has written or may have written.
    own: BTreeSet<BackupId>,
}

/// The position of the archive scrub: the last pack that it has read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScrubPosition {
    pub pack: PackId,
    /// Number of bytes read, and in `at` the Unix time of the read. Together they determine when
    /// the next pack is due.
    pub bytes: u64,
    pub at: u64,
}

/// Agreed state of the archive.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Archive {
    pub config: ArchiveConfig,
    /// The current archiving round, identified by the revision at which it began. Decisions of
    /// other rounds are rejected.
    pub round: u64,
    /// Number of requests for a full round; see [`ArchiveProgress::covered`].
    pub requested: u64,
    /// Retired packs, which nothing new may rely on, each with the Unix time of its retirement.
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
    /// Number of refs that should be archived but are not yet.
    pub waiting_refs: u64,
    /// Time since which at least one ref has been waiting to be archived.
    pub waiting_since: u64,
    /// Number of archived refs with a blob that is neither in the bucket nor on the nodes.
    pub damaged_refs: u64,
    /// Number of packs in the bucket, including retired ones. `pack_bytes` is their total size.
    pub packs: u64,
    pub pack_bytes: u64,
    pub backup_at: u64,
    /// Time of the last garbage collection.
    pub collected_at: u64,
    /// Number of the last purge whose blobs have been erased from the bucket.
    pub erased_purge: u64,
    /// The value of [`Archive::requested`] at the start of the last full round that finished,
    /// successfully or not.
    pub covered: u64,
    /// The reason why the last round failed, if it did.
    pub error: Option<String>,
    /// The value of [`Retention::pinned`](super::Retention::pinned) at the time of the last
    /// backup.
    #[serde(default, skip_serializing_if = "super::is_zero")]
    pub pinned: u64,
    /// The reason why the last garbage collection left garbage in the bucket, if it did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undeleted: Option<String>,
    /// The number of a purge, with a description of which of its blobs remain in the bucket and
    /// why. This explains why [`Self::erased_purge`] has not reached that number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub purge_remains: Option<(u64, String)>,
}

/// A change to the [`Archive`] state.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum ArchiveStep {
    /// Enables the archive or changes its options. If the archive ID changes, no ref counts as
    /// archived any more.
    Configure { config: Box<ArchiveConfig> },
    /// Disables the archive. Rejected if the next retention pass is no longer `pass`, the pass with
    /// which the archived blobs were marked on the nodes.
    Remove { pass: Option<u32> },
    /// Requests a full round, with a backup and garbage collection.
    Request,
    /// Starts a new archiving round, which invalidates earlier ones.
    Begin,
    /// Retires packs as of the Unix time `at`. An existing retirement time is only ever lowered,
    /// and time 0 allows immediate deletion. `round` is `None` if the packs were found damaged.
    Retire {
        round: Option<u64>,
        packs: Vec<PackId>,
        at: u64,
    },
    /// Removes the entries of retired packs that are no longer in the bucket.
    Forget { packs: Vec<PackId> },
    /// Records the progress of a round.
    Report {
        round: u64,
        progress: Box<ArchiveProgress>,
    },
    /// Reserves the ID of a backup before it is written.
    Reserve { round: u64, backup: BackupId },
    /// Records that the backups up to a sequence number are merged or discarded.
    Settle { sequence: u64 },
    /// Advances the position of the archive scrub.
    Scrubbed { position: ScrubPosition },
    /// Replaces [`Archive::signing`], provided that its revision is unchanged. If the new value has
    /// no key, the current key is retained.
    ChangeSigning { signing: Box<Signing> },
}

impl ArchiveStep {}

impl ArchiveProgress {
    /// Returns a description of the blobs of `purge` that remained in the bucket after garbage
    /// collection.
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
    /// Returns the history of a cluster that is restored from the backup with this sequence number.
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

    /// Returns the highest sequence number that may be in use.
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
        // A round has checked the bucket, so backups that predate sequence numbers are accounted
        // for.
        self.settle(backup.sequence.saturating_sub(MAX_OWN_BACKUPS as u64));
    }

    fn settle(&mut self, sequence: u64) {
        self.settled = self.settled.max(Some(sequence));
        self.own.retain(|backup| backup.sequence > sequence);
    }
}

impl Archive {
    /// Creates the state of a new archive, with its first full round requested.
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
        if round.is_none_or(|round| round == self.round) {
            Ok(())
        } else {
            Err("another round of archiving has begun".into())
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
    /// Returns `true` if the ref's closure is in the cluster's current archive, so that the nodes
    /// may evict it.
    #[must_use]
    pub fn is_archived(&self, found: &Ref) -> bool {
        let archive = self.archive.as_ref();
        archive.is_some_and(|archive| found.archive == Some(archive.config.id))
    }
}

/// Error message for operations that require an archive when none is configured.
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
                // Invalidate the current round, which may rely on the damaged packs.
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
                .any(|text| text.len() > MAX_ERROR_BYTES)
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
                // As with a removal, the current retention pass has skipped the archived refs and
                // must not end.
                state.retention.changed = revision;
            }
        }
    }
    Ok(())
}
