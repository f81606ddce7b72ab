//! Status report of a node, for peers and operators: volume, repair and scrub.
//!
//! These types are also the Protobuf message that nodes exchange, so no tag may change.

mod traffic;

use std::collections::BTreeMap;

use prost::{Message, Name};
use serde::{Deserialize, Serialize};

pub use self::traffic::Traffic;
pub use crate::types::census::Census;

/// Status report of a node.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Report {
    #[prost(uint64, tag = 1)]
    pub blobs: u64,
    /// Size of the blobs on disk, in bytes.
    #[prost(uint64, tag = 2)]
    pub bytes: u64,
    /// Size that the blobs would have without compression.
    #[prost(uint64, tag = 21)]
    pub uncompressed_bytes: u64,
    /// Bytes that the compressor has not examined yet.
    #[prost(uint64, tag = 22)]
    pub uncompressed_backlog_bytes: u64,
    /// Bytes of the uploads that this node has split into chunks since it started.
    #[prost(uint64, tag = 23)]
    pub chunked_upload_bytes: u64,
    /// The part of `chunked_upload_bytes` that was in chunks which were not stored yet.
    #[prost(uint64, tag = 24)]
    pub chunked_upload_new_bytes: u64,
    /// The last deduplication statistics that this node computed as leader.
    #[prost(message, optional, tag = 25)]
    pub census: Option<Census>,
    #[prost(uint64, tag = 3)]
    pub capacity_bytes: u64,
    /// Size of the file system with the data directory; 0 from release 1.4.0.
    #[prost(uint64, tag = 37)]
    pub volume_bytes: u64,
    /// Size of all refs, as a snapshot stores them.
    #[prost(uint64, tag = 38)]
    pub ref_bytes: u64,
    #[prost(message, required, tag = 8)]
    pub volume: VolumeReport,
    /// Number of ref pushes since the node started that were acknowledged but dropped, because
    /// there was no space for their blobs.
    #[prost(uint64, tag = 9)]
    pub unkept_pushes: u64,
    /// Number of refs that this node has removed since it started because their blobs were
    /// missing.
    #[prost(uint64, tag = 10)]
    pub withdrawn_refs: u64,
    /// Reason why the node does not participate in Raft, so that it accepts no ref pushes and may
    /// not vote. Empty if it participates.
    #[prost(string, tag = 17)]
    pub raft_trouble: String,
    /// Reason why the node cannot use the archive's bucket; empty if it can, or if there is no
    /// archive.
    #[prost(string, tag = 26)]
    pub archive_trouble: String,
    /// Reason why the node has not caught up with the retention marks although it has a leader;
    /// empty otherwise. Until it has caught up, it evicts nothing.
    #[prost(string, tag = 27)]
    pub marks_trouble: String,
    /// Description of the resources that the node has been short of for at least a minute, with
    /// the remedies; empty if there are none.
    #[prost(string, tag = 28)]
    pub shortage: String,
    /// `true` if the node recently rejected an upload to an instance that exceeds its share.
    #[prost(bool, tag = 29)]
    pub rejects_over_share: bool,
    /// `true` if the node knows of no leader that a majority follows.
    #[prost(bool, tag = 20)]
    pub leaderless: bool,
    /// `true` if the node gives clients only misses, because no quorum has confirmed its state.
    #[prost(bool, tag = 39)]
    pub is_cut_off: bool,
    /// `true` if an operator has told the node to serve without a quorum.
    #[prost(bool, tag = 40)]
    pub serves_alone: bool,
    /// The IDs of the members that did not respond to the node's last poll, each with the error.
    #[prost(btree_map = "uint64, string", tag = 19)]
    pub unreachable: BTreeMap<u64, String>,
    /// Number of times since the node started that it set aside its applied state and reloaded it
    /// from the leader.
    #[prost(uint64, tag = 18)]
    pub state_reloads: u64,
    /// Number of log lines that the node has dropped since it started, because standard error was
    /// blocked.
    #[prost(uint64, tag = 16)]
    pub dropped_log_lines: u64,
    /// Time since the process started.
    #[prost(uint64, tag = 11)]
    pub up_seconds: u64,
    /// The node's wall clock time.
    #[prost(uint64, tag = 15)]
    pub unix_seconds: u64,
    #[prost(string, tag = 5)]
    pub version: String,
    /// The newest cluster version that the node's release supports.
    #[prost(uint32, tag = 13)]
    pub newest_version: u32,
    /// The cluster version of the node's applied state. Release 1.4.0 does not report it.
    #[prost(uint32, tag = 41)]
    pub cluster_version: u32,
    /// Time for which the node has run its release, including any time that it was stopped.
    #[prost(uint64, tag = 42)]
    pub release_seconds: u64,
    /// The node's `upgrade.hold`.
    #[prost(bool, tag = 43)]
    pub holds_upgrade: bool,
    #[prost(message, required, tag = 6)]
    pub repair: RepairReport,
    #[prost(message, required, tag = 7)]
    pub scrub: ScrubReport,
    /// Client traffic since the node started.
    #[prost(message, required, tag = 14)]
    pub traffic: Traffic,
    /// State of the certificates for clients; `None` if clients connect without TLS.
    #[prost(message, optional, tag = 12)]
    pub certificate: Option<CertificateReport>,
    /// Reason why the node's ACME certificate is missing or was not renewed. Empty if there is no
    /// problem, and `None` if the node does not use ACME.
    #[prost(string, optional, tag = 30)]
    pub acme_trouble: Option<String>,
    /// Facts about the node that an operator should know, and that degrade no guarantee.
    #[prost(string, repeated, tag = 33)]
    pub notices: Vec<String>,
    /// `true` if the node denies anonymous clients, whatever the access rules say.
    #[prost(bool, tag = 34)]
    pub private: bool,
    /// The ID of another cluster whose nodes call this node as one of their members, or empty.
    #[prost(string, tag = 35)]
    pub claimed_by: String,
    /// The node's `acme.domains`, sorted.
    #[prost(string, repeated, tag = 31)]
    pub acme_domains: Vec<String>,
    /// The ACME domains for which the node has no valid certificate.
    #[prost(string, repeated, tag = 32)]
    pub untrusted_domains: Vec<String>,
    /// `true` while the node runs a purge's search for chunks.
    #[prost(bool, tag = 36)]
    pub searches_chunks: bool,
}

impl Name for Report {
    const NAME: &str = "ReportResponse";
    const PACKAGE: &str = "weir.cluster.v1";
}

impl Report {
    /// Adds the compressor's statistics to the report of a store.
    ///
    /// Uploads are written uncompressed and shrink later. The time until the store is full is
    /// estimated from the bytes written, so this multiplies it by the store's compression ratio.
    #[must_use]
    pub fn with_compression(mut self, saved_bytes: u64, backlog_bytes: u64) -> Self {
        self.uncompressed_bytes = self.bytes.saturating_add(saved_bytes);
        self.uncompressed_backlog_bytes = backlog_bytes;
        let ratio = CompressionRatio::of([&self]);
        let full_in = self.volume.full_in_seconds;
        self.volume.full_in_seconds = full_in.map(|seconds| ratio.expand(seconds));
        self
    }

    /// Returns `true` if the node recently rejected an upload because nothing could be evicted for
    /// it.
    #[must_use]
    pub fn rejects_uploads(&self) -> bool {
        self.volume.state() == VolumeState::Refusing || self.rejects_over_share
    }

    /// Returns the bytes that compression saves on this node.
    #[must_use]
    pub fn compression_saved_bytes(&self) -> u64 {
        self.uncompressed_bytes.saturating_sub(self.bytes)
    }
}

/// The mean compression ratio of a set of stores, for estimates. Blobs that the compressor has not
/// examined yet count as incompressible, so an estimate of disk space errs on the high side.
#[derive(Clone, Copy, Debug)]
pub struct CompressionRatio {
    stored: u64,
    uncompressed: u64,
}

impl CompressionRatio {
    #[must_use]
    pub fn of<'a>(reports: impl IntoIterator<Item = &'a Report>) -> Self {
        let mut stored = 0_u64;
        let mut saved = 0_u64;
        for report in reports {
            stored = stored.saturating_add(report.bytes);
            saved = saved.saturating_add(report.compression_saved_bytes());
        }
        // Empty stores have a ratio of one.
        let stored = stored.max(1);
        Self {
            stored,
            uncompressed: stored.saturating_add(saved),
        }
    }

    /// Estimates the disk space that `bytes` of uncompressed data need.
    #[must_use]
    pub fn shrink(self, bytes: u64) -> u64 {
        scale(bytes, self.stored, self.uncompressed)
    }

    /// Estimates how much uncompressed data fits into `bytes` of disk space.
    #[must_use]
    pub fn expand(self, bytes: u64) -> u64 {
        scale(bytes, self.uncompressed, self.stored)
    }
}

fn scale(value: u64, numerator: u64, denominator: u64) -> u64 {
    let scaled = u128::from(value) * u128::from(numerator) / u128::from(denominator);
    scaled.try_into().unwrap_or(u64::MAX)
}

/// Expiry times and reload failures of the certificates that a node uses with clients.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct CertificateReport {
    /// Unix second at which the first certificate in any served chain expires.
    #[prost(uint64, tag = 1)]
    pub expires_at: u64,
    /// The earliest expiry in `tls.certificate`, while that is served beside ACME certificates.
    #[prost(uint64, optional, tag = 3)]
    pub file_expires_at: Option<u64>,
    /// The earliest expiry in `tls.client_ca`.
    #[prost(uint64, optional, tag = 4)]
    pub client_ca_expires_at: Option<u64>,
    /// Number of changes to the TLS files since the node started that could not be loaded.
    #[prost(uint64, tag = 2)]
    pub failed_reloads: u64,
}

/// State of a node's volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum VolumeState {
    /// The volume accepts blobs, and evicts others if it is full.
    #[default]
    Ok = 0,
    /// The volume recently rejected blobs, because nothing could be evicted to make space for them.
    Refusing = 1,
    /// The volume is out of use, because a write failed or the volume has disappeared.
    Fenced = 2,
    /// A write has been in progress for a long time. The volume accepts no blobs until it returns.
    Stalled = 3,
    /// A state that this version does not know.
    #[serde(other)]
    Unknown,
}

/// State, space usage and eviction statistics of a store. A cache is normally full. Whether it is
/// large enough shows in how much it evicts per hour, and in how long the evicted blobs had been
/// idle. In JSON, this is the `usage` of a node, beside which the first four fields stand.
#[derive(Clone, PartialEq, Eq, Message, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeReport {
    /// The number of a [`VolumeState`]; see [`Self::state`].
    #[serde(skip)]
    #[prost(int32, tag = 1)]
    pub state: i32,
    /// Reason why the volume rejects uploads or is out of use; empty if it does neither.
    #[serde(skip)]
    #[prost(string, tag = 2)]
    pub why: String,
    /// Age of the oldest write or sync that is still in progress; 0 if there is none.
    #[serde(skip)]
    #[prost(uint64, tag = 13)]
    pub oldest_write_ms: u64,
    /// Shortfall in the disk space that is reserved so that Raft can continue on a full disk, in
    /// bytes.
    #[serde(skip)]
    #[prost(uint64, tag = 11)]
    pub raft_lacking_bytes: u64,
    /// Bytes in use, overhead included.
    #[prost(uint64, tag = 3)]
    pub used_bytes: u64,
    /// Usage in bytes above which the store evicts blobs.
    #[prost(uint64, tag = 4)]
    pub high_water_bytes: u64,
    /// Bytes written in the last hour.
    #[prost(uint64, tag = 5)]
    pub written_bytes_hour: u64,
    /// Bytes evicted in the last hour.
    #[prost(uint64, tag = 6)]
    pub evicted_bytes_hour: u64,
    /// Bytes evicted in the last day.
    #[prost(uint64, tag = 12)]
    pub evicted_bytes_day: u64,
    /// Bytes evicted since the node started.
    #[prost(uint64, tag = 7)]
    pub evicted_bytes: u64,
    /// Number of blobs evicted since the node started.
    #[prost(uint64, tag = 8)]
    pub evicted_blobs: u64,
    /// Bytes that were copied out of evicted segments since the node started.
    #[prost(uint64, tag = 14)]
    pub compacted_bytes: u64,
    /// Bytes that are due for eviction, but not yet worth copying the rest of their segments.
    #[prost(uint64, tag = 15)]
    pub stranded_bytes: u64,
    /// Bytes that rules and pins retain. They are counted only if there is a limit.
    #[prost(uint64, optional, tag = 16)]
    pub retained_bytes: Option<u64>,
    /// The bytes that the setting `build_reserve` leaves to retained blobs, if it is on.
    #[prost(uint64, optional, tag = 17)]
    pub retained_limit_bytes: Option<u64>,
    /// Idle time of the blob that was evicted last.
    #[prost(uint64, optional, tag = 9)]
    pub evicted_idle_seconds: Option<u64>,
    /// Estimated time until the store is full, at the write rate of the last hour; 0 if it is full
    /// already, and `None` while it is not growing.
    #[prost(uint64, optional, tag = 10)]
    pub full_in_seconds: Option<u64>,
}

impl VolumeReport {
    /// Returns the report of an empty volume in this state.
    #[must_use]
    pub fn of(state: VolumeState, why: impl Into<String>) -> Self {
        Self {
            state: state as i32,
            why: why.into(),
            ..Self::default()
        }
    }

    #[must_use]
    pub fn state(&self) -> VolumeState {
        use VolumeState::{Fenced, Refusing, Stalled, Unknown};
        let mut known = [VolumeState::Ok, Refusing, Fenced, Stalled].into_iter();
        known
            .find(|state| *state as i32 == self.state)
            .unwrap_or(Unknown)
    }

    pub fn set_state(&mut self, state: VolumeState) {
        self.state = state as i32;
    }

    /// Returns how many more bytes may be retained, or `None` if there is no limit.
    #[must_use]
    pub fn retainable_bytes(&self) -> Option<u64> {
        Some(
            self.retained_limit_bytes?
                .saturating_sub(self.retained_bytes?),
        )
    }
}

impl VolumeState {
    /// Returns `true` unless the volume has failed or is stalled. A full volume counts as working.
    #[must_use]
    pub fn is_working(self) -> bool {
        !matches!(self, Self::Fenced | Self::Stalled)
    }

    /// Returns the state's name in JSON and tables.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Refusing => "refusing",
            Self::Fenced => "fenced",
            Self::Stalled => "stalled",
            Self::Unknown => "unknown",
        }
    }
}

/// Progress of repair on a node. The status document includes it as JSON, in this field order.
#[derive(Clone, PartialEq, Eq, Message, Serialize, Deserialize)]
pub struct RepairReport {
    /// Number and size of the blobs that the node owns but is missing, as far as it knows.
    #[prost(uint64, tag = 1)]
    pub lacking_blobs: u64,
    #[prost(uint64, tag = 2)]
    pub lacking_bytes: u64,
    /// Number of blobs that the node owns and other nodes hold, but that it does not fetch,
    /// because its full store would evict them again. This is a lower bound. They are not part
    /// of `lacking_blobs`.
    #[serde(default)]
    #[prost(uint64, tag = 12)]
    pub declined_blobs: u64,
    /// Number and size of the blobs that the node holds but does not own.
    #[prost(uint64, tag = 3)]
    pub surplus_blobs: u64,
    #[prost(uint64, tag = 4)]
    pub surplus_bytes: u64,
    /// Blobs fetched since the process started, and their size in bytes.
    #[prost(uint64, tag = 6)]
    pub fetched_blobs: u64,
    #[prost(uint64, tag = 5)]
    pub fetched_bytes: u64,
    /// Fetch rate over the last ten seconds; 0 while nothing is being fetched.
    #[prost(uint64, tag = 7)]
    pub bytes_per_second: u64,
    /// `true` if the last round reached every member and found nothing to do.
    #[prost(bool, tag = 9)]
    pub settled: bool,
    /// The last epoch for which the node compared all slots and found no blob missing; 0 if there
    /// has been none.
    #[prost(uint64, tag = 8)]
    pub settled_epoch: u64,
    /// Reason why the last round failed; empty if it succeeded.
    #[prost(string, tag = 10)]
    pub trouble: String,
    /// Milliseconds since the start of the last completed round; 0 if there has been none. The
    /// other fields do not reflect later changes.
    #[serde(default)]
    #[prost(uint64, tag = 11)]
    pub look_age_ms: u64,
}

/// Progress of the scrub, which verifies the stored copies on a node.
#[derive(Clone, PartialEq, Eq, Message, Serialize, Deserialize)]
pub struct ScrubReport {
    /// `true` while a pass runs.
    #[prost(bool, tag = 1)]
    pub running: bool,
    /// Number of blobs verified in the current pass, or in the last one if none is running.
    #[prost(uint64, tag = 2)]
    pub verified_blobs: u64,
    /// Size of those blobs in bytes.
    #[prost(uint64, tag = 3)]
    pub verified_bytes: u64,
    /// Number of damaged copies found since the process started.
    #[prost(uint64, tag = 4)]
    pub damaged: u64,
    /// Number of passes completed since the node was created.
    #[prost(uint64, tag = 5)]
    pub passes: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store(bytes: u64) -> Report {
        Report {
            bytes,
            ..Report::default()
        }
    }

    #[test]
    fn a_node_that_reports_no_compression_counts_as_uncompressed() {
        let ratio = CompressionRatio::of([&store(100).with_compression(400, 0), &store(300)]);
        assert_eq!((ratio.shrink(1_000), ratio.expand(1_000)), (500, 2_000));
        assert_eq!(ratio.expand(u64::MAX), u64::MAX);
        let empty = CompressionRatio::of([&store(0)]);
        assert_eq!((empty.shrink(7), empty.expand(7)), (7, 7));
    }

    #[test]
    fn a_store_that_compresses_fills_later() {
        for (raw, expected) in [(Some(60), Some(180)), (Some(0), Some(0)), (None, None)] {
            let mut report = store(100);
            report.volume.full_in_seconds = raw;
            let report = report.with_compression(200, 5);
            assert_eq!(report.volume.full_in_seconds, expected);
            assert_eq!((report.bytes, report.uncompressed_bytes), (100, 300));
        }
    }
}
