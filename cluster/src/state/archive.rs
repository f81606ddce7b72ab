//! Agreed part of the archive: where the bucket is, and which of its packs must not be relied on.
//!
//! Buckets offer no transactions, so Raft orders the two decisions that conflict: "this ref is
//! archived", which relies on packs, and "this pack is retired", after which it gets deleted. Both
//! name the round that made them, and the beginning of a round invalidates all earlier ones
//! (docs/adr/0032).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{ClusterState, Ref, upstreams::MAX_CONFIG_BYTES};

/// Most retired packs: 640 GiB of garbage in one grace period, and 150 KB of state.
pub const MAX_RETIRED_PACKS: usize = 10_000;

/// Longest [`ArchiveProgress::error`].
pub const MAX_ERROR_BYTES: usize = 1_000;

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
    /// Retires packs as of a Unix second, which never moves forward. Without a round, they were found damaged.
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
            CredentialSource::Environment | CredentialSource::InstanceMetadata => 0,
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
            if progress.error.as_ref().map_or(0, String::len) > MAX_ERROR_BYTES {
                return Err(format!("the error exceeds {MAX_ERROR_BYTES} bytes"));
            }
            archive.progress = *progress;
        }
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
