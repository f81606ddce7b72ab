//! Status report of a node, for peers and operators: volume, repair and scrub.

mod traffic;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use self::traffic::Traffic;
pub use crate::types::census::Census;
use crate::{NodeId, types::cluster_version::ClusterVersion};

/// Status report of a node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Report {
    pub blobs: u64,
    /// Bytes of the blobs on disk.
    pub bytes: u64,
    /// What `bytes` would be without compression; 0 from a release that does not compress.
    pub uncompressed_bytes: u64,
    /// Bytes that the compressor has not examined yet.
    pub uncompressed_backlog_bytes: u64,
    /// Bytes of the uploads that this node has cut into chunks since the start.
    pub chunked_upload_bytes: u64,
    /// Of those, the bytes of chunks that were not stored yet.
    pub chunked_upload_new_bytes: u64,
    /// The last census that this node has taken as leader.
    pub census: Option<Census>,
    pub capacity_bytes: u64,
    pub volume: VolumeState,
    /// Reason why the volume rejects uploads or is out of use; empty if it does
    /// neither.
    pub why: String,
    /// Age of the oldest write or sync that has not returned; 0 if there is none.
    pub oldest_write_ms: u64,
    pub usage: StoreUsage,
    /// Bytes missing from the disk space that is reserved for Raft, so that it can
    /// go on when the disk is full.
    pub raft_lacking_bytes: u64,
    /// Pushes of refs since the start that were answered OK but not kept, as there
    /// was no room for their blobs.
    pub unkept_pushes: u64,
    /// Refs that this node removed since the start because their blobs were gone.
    pub withdrawn_refs: u64,
    /// Reason why it takes no part in Raft: it takes no pushes of refs, and may not vote.
    /// Empty if it does.
    pub raft_trouble: String,
    /// Reason why it cannot use the archive's bucket; empty if it can, or there is none.
    pub archive_trouble: String,
    /// Reason why it has not caught up with the retention marks although it has a leader, so that
    /// it evicts nothing; empty otherwise.
    pub marks_trouble: String,
    /// The resources that it has lacked for a minute, with the remedies; empty if there are none.
    pub shortage: String,
    /// `true` if it has just rejected an upload of an instance that exceeds its share.
    pub rejects_over_share: bool,
    /// `true` if it knows no leader that a majority follows.
    pub leaderless: bool,
    /// Members that did not answer its last poll, each with the error.
    pub unreachable: BTreeMap<NodeId, String>,
    /// Times since the start that its applied state was set aside and loaded from the leader.
    pub state_reloads: u64,
    /// Log lines that were dropped since the start, because standard error was blocked.
    pub dropped_log_lines: u64,
    /// Time since the process started.
    pub up_seconds: u64,
    /// Its wall clock.
    pub unix_seconds: u64,
    pub version: String,
    /// The newest cluster version that its program supports.
    pub newest_version: ClusterVersion,
    pub repair: RepairReport,
    pub scrub: ScrubReport,
    /// Traffic of clients since the start.
    pub traffic: Traffic,
    /// None if clients connect without TLS.
    pub certificate: Option<CertificateReport>,
    /// Reason why its certificate from an ACME CA is missing or not renewed. Empty if all is well,
    /// and none if it uses no such CA.
    pub acme_trouble: Option<String>,
    /// Facts about the node that an operator should know, and that degrade no guarantee.
    pub notices: Vec<String>,
    /// `true` if the node denies anonymous clients, whatever the access rules say.
    pub private: bool,
    /// Another cluster whose nodes call this node as one of their members.
    pub claimed_by: Option<crate::ClusterId>,
    /// The node's `acme.domains`, sorted. Release 1.2.0 does not report them.
    pub acme_domains: Vec<String>,
    /// The ACME domains for which the node has no valid certificate.
    pub untrusted_domains: Vec<String>,
}

impl Report {
    /// Adds the compressor's figures to the report of a store.
    ///
    /// Uploads are written raw and shrink later, so the time until the store is full, which follows
    /// from the bytes written, grows by the store's compression ratio.
    #[must_use]
    pub fn with_compression(mut self, saved_bytes: u64, backlog_bytes: u64) -> Self {
        self.uncompressed_bytes = self.bytes.saturating_add(saved_bytes);
        self.uncompressed_backlog_bytes = backlog_bytes;
        let ratio = CompressionRatio::of([&self]);
        let full_in = self.usage.full_in_seconds;
        self.usage.full_in_seconds = full_in.map(|seconds| ratio.expand(seconds));
        self
    }

    /// `true` if it has just rejected an upload because nothing could be evicted for it.
    #[must_use]
    pub fn rejects_uploads(&self) -> bool {
        self.volume == VolumeState::Refusing || self.rejects_over_share
    }

    /// Bytes that compression saves on this node.
    #[must_use]
    pub fn compression_saved_bytes(&self) -> u64 {
        self.uncompressed_bytes.saturating_sub(self.bytes)
    }
}

/// The mean compression of some stores, for estimates. Blobs that still wait for the compressor
/// count as incompressible, so an estimate of disk space errs on the high side.
#[derive(Clone, Copy, Debug)]
pub struct CompressionRatio {
    stored: u64,
    uncompressed: u64,
}

impl CompressionRatio {
    #[must_use]
    pub fn of<'a>(reports: impl IntoIterator<Item = &'a Report>) -> Self {
        let (mut stored, mut saved) = (0_u64, 0_u64);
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

    /// The disk space that so many uncompressed bytes take.
    #[must_use]
    pub fn shrink(self, bytes: u64) -> u64 {
        scale(bytes, self.stored, self.uncompressed)
    }

    /// The uncompressed bytes that fit into so much disk space.
    #[must_use]
    pub fn expand(self, bytes: u64) -> u64 {
        scale(bytes, self.uncompressed, self.stored)
    }
}

fn scale(value: u64, numerator: u64, denominator: u64) -> u64 {
    let scaled = u128::from(value) * u128::from(numerator) / u128::from(denominator);
    scaled.try_into().unwrap_or(u64::MAX)
}

/// The certificate that a node shows to clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CertificateReport {
    /// Unix second at which the first certificate in any served chain expires.
    pub expires_at: u64,
    /// The earliest expiry in `tls.certificate`, while that is served beside ACME certificates.
    pub file_expires_at: Option<u64>,
    /// The earliest expiry in `tls.client_ca`.
    pub client_ca_expires_at: Option<u64>,
    /// Changes of TLS files since the start that could not be used.
    pub failed_reloads: u64,
}

/// State of a node's volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum VolumeState {
    /// It takes blobs, evicting others if it is full.
    #[default]
    Ok,
    /// It has just rejected some, since nothing may be evicted for them.
    Refusing,
    /// It failed a write, or has gone, and is out of use.
    Fenced,
    /// A write has not returned for a long time. It takes no blobs until that one does.
    Stalled,
    /// A state that this version does not know.
    #[serde(other)]
    Unknown,
}

/// Space and eviction of a store. Being full is the normal state of a cache: what
/// it evicts per hour, and how long that had been idle, say whether it is large
/// enough.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreUsage {
    /// Bytes in use, overhead included.
    pub used_bytes: u64,
    /// Bytes above which it evicts.
    pub high_water_bytes: u64,
    /// Bytes written in the last hour.
    pub written_bytes_hour: u64,
    /// Bytes evicted in the last hour.
    pub evicted_bytes_hour: u64,
    /// Bytes evicted in the last day.
    #[serde(default)]
    pub evicted_bytes_day: u64,
    /// Bytes evicted since the start.
    pub evicted_bytes: u64,
    /// Blobs evicted since the start.
    pub evicted_blobs: u64,
    /// Idle time of the blob that was evicted last.
    pub evicted_idle_seconds: Option<u64>,
    /// Time until the store is full at the rate of the last hour; 0 if it is, none
    /// while it does not grow.
    pub full_in_seconds: Option<u64>,
}

#[doc(hidden)]
pub use StoreUsage as Usage;

impl VolumeState {
    /// `true` unless the volume has failed or hangs. A full volume works.
    #[must_use]
    pub fn is_working(self) -> bool {
        !matches!(self, Self::Fenced | Self::Stalled)
    }

    /// The state's name in JSON and tables.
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

/// Progress of repair on a node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RepairReport {
    /// Blobs that the node owns and lacks, and their bytes, as far as known.
    pub lacking_blobs: u64,
    pub lacking_bytes: u64,
    /// Blobs that the node owns and others hold, but that it does not fetch, because its full
    /// store would evict them again. A lower bound; they do not count as lacking.
    #[serde(default)]
    pub declined_blobs: u64,
    /// Blobs that the node holds for others, and their bytes.
    pub surplus_blobs: u64,
    pub surplus_bytes: u64,
    /// Blobs fetched since the process started, and their size in bytes.
    pub fetched_blobs: u64,
    pub fetched_bytes: u64,
    /// Bytes a second while copies are fetched, else 0.
    pub bytes_per_second: u64,
    /// `true` if the last round reached every member and found nothing to do.
    pub settled: bool,
    /// Epoch for which everything has been compared and nothing is lacking; 0
    /// before the first.
    pub settled_epoch: u64,
    /// Reason why the last round did not end well; empty if it did.
    pub trouble: String,
    /// Milliseconds since the beginning of the last round that has ended: later
    /// changes are in none of these figures. 0 before the first.
    #[serde(default)]
    pub look_age_ms: u64,
}

/// Progress of verifying the copies at rest.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ScrubReport {
    /// `true` while a pass runs.
    pub running: bool,
    /// Blobs verified in this pass, or else in the last.
    pub verified_blobs: u64,
    /// Bytes verified in the same.
    pub verified_bytes: u64,
    /// Copies found damaged since the start of the process.
    pub damaged: u64,
    /// Passes finished, ever.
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
            report.usage.full_in_seconds = raw;
            let report = report.with_compression(200, 5);
            assert_eq!(report.usage.full_in_seconds, expected);
            assert_eq!((report.bytes, report.uncompressed_bytes), (100, 300));
        }
    }
}
