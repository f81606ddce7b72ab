//! The status document of a cluster, as one node sees it (`weir status --json`).
//!
//! Keys are only ever added, and an absent key reads as its default, so that nodes and commands of
//! different versions are compatible.

mod archive;
pub mod certificates;
mod data_sizes;
pub mod diagnosis;
mod guarantees;
mod plan;
mod plural;
mod retention;
mod summary;
mod tasks;
mod text;
mod tokens;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use weir_core::report::{Traffic, VolumeReport, VolumeState};
use weir_metadata::{placement::failure_impact::FailureImpact, retention::Usage as RetentionUsage};

pub use archive::ArchiveStatus;
pub use data_sizes::DataSizes;
pub(crate) use guarantees::{GUARANTEES, guarantee_name, guarantees_text};
pub use plan::{Plan, PlanNode};
pub use plural::{count_phrase, count_text};
pub use retention::{RetentionPlan, StoredEstimate, evicted_text, kept_text, usage_text};
pub use summary::Health;
pub use text::{bytes_text, duration_text, forecast_text, share_text, table, time_text, used_text};
pub use tokens::ExpiringToken;
pub use weir_core::report::RepairReport as RepairStatus;
pub(crate) use weir_core::{background::TaskStatus, report::ScrubReport as ScrubStatus};

/// The whole status document.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// Cluster id.
    pub cluster: String,
    /// Name of the responding node.
    pub seen_by: String,
    /// Name of the leader; `None` while there is no quorum, or the responding node cannot reach
    /// the leader.
    pub leader: Option<String>,
    /// Raft term on the responding node. It increases with every election.
    #[serde(default)]
    pub term: u64,
    /// Number of the current placement; 0 before the first.
    pub epoch: u64,
    /// Number of older placements that reads still fall back to.
    pub older_epochs: u64,
    pub replicas: u32,
    pub write_quorum: u32,
    /// Cluster version: it decides which formats the nodes write.
    #[serde(default)]
    pub cluster_version: u32,
    /// Number of slots (of 16,384) that may be missing a copy: an owner is down, its volume does
    /// not work, or repair has not restored its copies yet. Copies that a full store evicted do
    /// not count.
    pub under_replicated: u64,
    /// Degraded guarantees as text: the cause, then the numbers and names of the guarantees.
    pub weaker: Vec<String>,
    pub nodes: Vec<NodeStatus>,
    /// The same as `weaker` in structured form, with the duration and the condition that ends it.
    #[serde(default)]
    pub promises: Vec<DegradedGuarantee>,
    /// Active placements, the current one first.
    #[serde(default)]
    pub epochs: Vec<EpochStatus>,
    /// Bytes that owners still have to fetch, as far as they know.
    #[serde(default)]
    pub bytes_left: u64,
    /// Combined rate at which the owners are fetching blobs.
    #[serde(default)]
    pub bytes_per_second: u64,
    /// Estimated time to fetch `bytes_left` at that rate.
    #[serde(default)]
    pub eta_seconds: Option<u64>,
    /// Impact of losing each zone.
    #[serde(default)]
    pub zones: Vec<ZoneLoss>,
    /// Impact of losing each single node.
    #[serde(default)]
    pub singles: Vec<NodeLoss>,
    #[serde(default)]
    pub settings: Vec<Setting>,
    /// Number of slots by how many copies they have on responding nodes.
    #[serde(default)]
    pub copies: SlotCopies,
    /// Names of the nodes that are safe to stop now, one at a time: reads, uploads and pushes
    /// continue, and so do lookups and writes of action results and key-value entries.
    #[serde(default)]
    pub safe_to_stop: Vec<String>,
    /// Names of the nodes that would be safe to stop, except that the settings do not let action
    /// results and key-value entries do without them. Waiting does not change that.
    #[serde(default)]
    pub safe_except_results: Vec<String>,
    /// Statistics of the last retention pass.
    #[serde(default)]
    pub retention: RetentionUsage,
    /// `true` if rules or pins have changed since the last pass, and the next one has not ended
    /// yet.
    #[serde(default)]
    pub retention_pass_pending: bool,
    /// Client traffic of all nodes in the last hour.
    #[serde(default)]
    pub last_hour: Traffic,
    /// Phase of an unfinished rotation of the cluster CA: `trust`, `use`, `drop` or `clients`.
    #[serde(default)]
    pub ca_rotation: Option<String>,
    /// `true` while a former cluster CA signs the certificates for `tls.names`.
    #[serde(default)]
    pub former_client_ca: bool,
    /// Logical and stored bytes, and what compression and deduplication save.
    #[serde(default)]
    pub data: DataSizes,
    #[serde(default)]
    pub archive: Option<ArchiveStatus>,
    #[serde(default)]
    pub upstreams: Vec<UpstreamStatus>,
    /// Pinned or archived refs that have lost a blob; at most 1,000.
    #[serde(default)]
    pub damaged_refs: Vec<DamagedRef>,
    /// When the cluster finalizes its upgrade by itself, in RFC 3339 form.
    #[serde(default)]
    pub finalizes_at: Option<String>,
    /// Names of the nodes that have `upgrade.hold`.
    #[serde(default)]
    pub upgrade_held_by: Vec<String>,
    /// Protections that take effect with `weir finalize`.
    #[serde(default)]
    pub waiting_for_finalize: Vec<String>,
    /// Names of the members that have not erased all purged blobs yet.
    #[serde(default)]
    pub purge_pending_on: Vec<String>,
    /// The background tasks of the node that responds.
    #[serde(default)]
    pub tasks: Vec<TaskStatus>,
    /// What clients without credentials may do.
    #[serde(default)]
    pub anonymous: Option<AnonymousStatus>,
    /// At most 20 tokens that are in use, and have expired or will soon.
    #[serde(default)]
    pub expiring_tokens: Vec<ExpiringToken>,
}

/// What clients without credentials may do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnonymousStatus {
    /// The highest permission on any running node and in any instance, or `nothing`.
    pub may: String,
    /// A sentence that also names the instances and ports.
    pub text: String,
}

/// A pinned or archived ref that is a miss for clients.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DamagedRef {
    pub instance: String,
    pub uri: String,
    /// One of the ref's lost blobs, as `HASH/SIZE`.
    pub blob: String,
}

/// Another cache that is queried on a miss.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpstreamStatus {
    pub name: String,
    pub url: String,
}

/// Number of slots (of 16,384) by how many copies their blobs have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SlotCopies {
    /// Slots with the configured number of replicas.
    pub full: u64,
    /// Slots with fewer copies than that, but at least a write quorum.
    pub quorum: u64,
    /// Slots with fewer copies than a write quorum, but more than one.
    pub few: u64,
    pub one: u64,
    pub none: u64,
}

/// One row of the node table, with the node's own report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    pub name: String,
    /// Node id.
    pub id: String,
    pub zone: String,
    pub host: String,
    /// `joining`, `active` or `draining`; `down` if the node did not respond.
    pub state: String,
    /// Role in Raft: `leader`, `voter`, `learner` or `none`.
    pub role: String,
    pub blobs: u64,
    /// Size of the node's blobs on disk, in bytes.
    pub bytes: u64,
    /// Size that the node's blobs would have without compression.
    #[serde(default)]
    pub uncompressed_bytes: u64,
    /// Bytes that the node's compressor has not examined yet.
    #[serde(default)]
    pub uncompressed_backlog_bytes: u64,
    pub capacity_bytes: u64,
    /// `ok`, `refusing` uploads, `stalled`, `fenced` (out of use), or `unknown`.
    pub volume: VolumeState,
    /// The reason why the volume is not `ok`, or why the node is down.
    #[serde(default)]
    pub why: String,
    #[serde(default)]
    pub usage: VolumeReport,
    pub version: String,
    /// The newest cluster version that the node supports.
    #[serde(default)]
    pub newest_version: u32,
    pub client: String,
    pub peer: String,
    pub admin: String,
    #[serde(default)]
    pub weight: u32,
    /// Membership status: `joining`, `active` or `draining`. Unlike `state`, it is also shown
    /// while the node is down.
    #[serde(default)]
    pub status: String,
    /// Number of slots that the node owns in the current epoch.
    #[serde(default)]
    pub slots: u64,
    /// Active epochs in which the node owns blobs.
    #[serde(default)]
    pub epochs: Vec<u64>,
    #[serde(default)]
    pub repair: RepairStatus,
    #[serde(default)]
    pub scrub: ScrubStatus,
    /// Number of refs that the node has removed since it started because their blobs were missing.
    #[serde(default)]
    pub withdrawn_refs: u64,
    /// Time until the first certificate expires, in the chains that the node serves and in
    /// `tls.client_ca`; none if clients connect without TLS.
    #[serde(default)]
    pub certificate_seconds: Option<u64>,
    /// The same time for each `use` label of `weir_certificate_expiry_timestamp_seconds`.
    #[serde(default)]
    pub certificate_seconds_by_use: BTreeMap<String, u64>,
    /// The node's `acme.domains`, sorted.
    #[serde(default)]
    pub acme_domains: Vec<String>,
    /// The reason why the node's ACME certificate is missing or was not renewed. Empty if there is
    /// no problem, and `None` if the node does not use ACME.
    #[serde(default)]
    pub acme_trouble: Option<String>,
    /// `true` if an operator has told the node to serve without a quorum.
    #[serde(default)]
    pub serves_alone: bool,
    /// Time since the node's process started; 0 if the node is down.
    #[serde(default)]
    pub up_seconds: u64,
    /// Names of the members that the node reports as unreachable. The node that builds the status
    /// lists none, and shows such members as down instead.
    #[serde(default)]
    pub unreachable: Vec<String>,
    /// The reason why the node accepts no ref pushes and may not vote; empty if it does both.
    #[serde(default)]
    pub raft_trouble: String,
    /// The reason why the node cannot use the archive's bucket; empty if it can, or if there is no
    /// archive.
    #[serde(default)]
    pub archive_trouble: String,
    /// `true` if the node evicts blobs that a node with more space still stores.
    #[serde(default)]
    pub short_of_room: bool,
    /// Age of the node's oldest write or sync that is still in progress.
    #[serde(default)]
    pub oldest_write_ms: u64,
    /// Seconds by which the node's clock is ahead of the median of all nodes; `None` if the node
    /// is down.
    #[serde(default)]
    pub clock_offset_seconds: Option<i64>,
    /// Number of times since the node started that it set aside its state and reloaded it from the
    /// leader.
    #[serde(default)]
    pub state_reloads: u64,
    /// Number of log lines that the node has dropped since it started, because standard error was
    /// blocked.
    #[serde(default)]
    pub dropped_log_lines: u64,
    /// Facts about the node that degrade no guarantee, such as a start option without effect.
    #[serde(default)]
    pub notices: Vec<String>,
}

/// An active placement.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpochStatus {
    pub epoch: u64,
    pub owners: u64,
    /// Names of the owners whose handoff is not done. When there are none in the
    /// current epoch, the older ones are retired.
    pub waiting: Vec<String>,
}

/// A guarantee that is degraded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DegradedGuarantee {
    /// Numbers of the affected guarantees, e.g. `P1, P2`.
    pub promise: String,
    /// Names of the affected guarantees, in the same order.
    #[serde(default)]
    pub promise_names: Vec<String>,
    pub what: String,
    /// Time for which the responding node has observed the degradation.
    pub since_seconds: u64,
    /// The condition that ends the degradation.
    pub until: String,
    /// What an operator can do about it. Empty if the remedy of another degradation covers it.
    #[serde(default)]
    pub remedy: String,
}

/// Impact of losing a whole zone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ZoneLoss {
    pub zone: String,
    #[serde(flatten)]
    pub loss: FailureImpact,
}

/// Impact of losing one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLoss {
    /// Name of the node.
    pub node: String,
    pub zone: String,
    #[serde(flatten)]
    pub loss: FailureImpact,
}

/// A cluster setting, in the form that `weir settings set` accepts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setting {
    pub name: String,
    pub value: String,
}

impl NodeStatus {
    #[must_use]
    pub fn is_up(&self) -> bool {
        self.state != "down"
    }

    /// Returns `true` if the node can leave without data loss: it owns nothing in any active epoch,
    /// and the owners have confirmed every blob that it held for them.
    #[must_use]
    pub fn holds_no_sole_copy(&self) -> bool {
        self.is_up()
            && self.epochs.is_empty()
            && self.repair.surplus_blobs == 0
            && self.repair.settled
    }
}

impl ClusterStatus {
    /// Returns the sum of a value over all nodes.
    pub fn sum(&self, of: fn(&NodeStatus) -> u64) -> u64 {
        self.nodes.iter().map(of).sum()
    }

    /// Returns the minimum of a value over the nodes that report it.
    pub fn least(&self, of: fn(&NodeStatus) -> Option<u64>) -> Option<u64> {
        self.nodes.iter().filter_map(of).min()
    }

    /// Finds a member by name or by id.
    #[must_use]
    pub fn node(&self, named: &str) -> Option<&NodeStatus> {
        let by_name = self.nodes.iter().find(|node| node.name == named);
        by_name.or_else(|| self.nodes.iter().find(|node| node.id == named))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repair_and_scrub_keep_their_released_json() {
        let repair = concat!(
            r#"{"lacking_blobs":1,"lacking_bytes":2,"declined_blobs":3,"surplus_blobs":4,"#,
            r#""surplus_bytes":5,"fetched_blobs":6,"fetched_bytes":7,"bytes_per_second":8,"#,
            r#""settled":true,"settled_epoch":9,"trouble":"timeout","look_age_ms":10}"#
        );
        let parsed: RepairStatus = serde_json::from_str(repair).unwrap();
        assert_eq!(serde_json::to_string(&parsed).unwrap(), repair);

        let older = repair
            .replace(r#""declined_blobs":3,"#, "")
            .replace(r#","look_age_ms":10"#, "");
        let parsed: RepairStatus = serde_json::from_str(&older).unwrap();
        assert_eq!((parsed.declined_blobs, parsed.look_age_ms), (0, 0));

        let scrub =
            r#"{"running":true,"verified_blobs":1,"verified_bytes":2,"damaged":3,"passes":4}"#;
        let parsed: ScrubStatus = serde_json::from_str(scrub).unwrap();
        assert_eq!(serde_json::to_string(&parsed).unwrap(), scrub);
    }
}
