//! The status document of a cluster, as one node sees it (`weir status --json`).
//!
//! Keys are only ever added, and one that is absent reads as its default, so that
//! nodes and commands of two versions understand each other.

mod archive;
pub(crate) mod certificates;
mod data_sizes;
mod guarantees;
mod plan;
mod retention;
mod summary;
mod tasks;
mod text;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use weir_core::report::{StoreUsage, Traffic, VolumeState};
use weir_state::{placement::failure_impact::FailureImpact, retention::Usage as RetentionUsage};

pub use archive::ArchiveStatus;
pub use data_sizes::DataSizes;
pub use guarantees::{GUARANTEES, guarantee_name, guarantees_text};
pub use plan::{Plan, PlanNode};
pub use retention::{RetentionPlan, StoredEstimate, evicted_text, kept_text, usage_text};
pub use summary::Health;
pub use text::{bytes_text, duration_text, forecast_text, share_text, table, time_text, used_text};
pub use weir_core::{
    background::TaskStatus,
    report::{RepairReport as RepairStatus, ScrubReport as ScrubStatus},
};

/// The whole status document.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// Cluster id.
    pub cluster: String,
    /// Name of the node that answers.
    pub seen_by: String,
    /// Name of the node that leads; none while there is no quorum, or the node that answers
    /// cannot reach the leader.
    pub leader: Option<String>,
    /// Raft's term at the node that answers: it grows with every election.
    #[serde(default)]
    pub term: u64,
    /// Number of the current placement; 0 before the first.
    pub epoch: u64,
    /// Older placements that reads still fall back to.
    pub older_epochs: u64,
    pub replicas: u32,
    pub write_quorum: u32,
    /// Cluster version: it decides which formats the nodes write.
    #[serde(default)]
    pub cluster_version: u32,
    /// Slots (of 16,384) that may lack a copy: an owner is down, its volume does not work, or
    /// repair has not restored its copies yet. Copies that a full store evicted do not count.
    pub under_replicated: u64,
    /// Degraded promises as text: the cause, then numbers and names.
    pub weaker: Vec<String>,
    pub nodes: Vec<NodeStatus>,
    /// The same as `weaker`, field by field, with duration and end.
    #[serde(default)]
    pub promises: Vec<DegradedGuarantee>,
    /// Active placements, the current one first.
    #[serde(default)]
    pub epochs: Vec<EpochStatus>,
    /// Bytes that owners still have to fetch, as far as they know.
    #[serde(default)]
    pub bytes_left: u64,
    /// Bytes a second that all owners fetch together.
    #[serde(default)]
    pub bytes_per_second: u64,
    /// Seconds until that is done at this rate.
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
    /// Slots by their copies on nodes that answer.
    #[serde(default)]
    pub copies: SlotCopies,
    /// Names of the nodes of which any one may be stopped now: reads, uploads and pushes
    /// go on.
    #[serde(default)]
    pub safe_to_stop: Vec<String>,
    /// Figures of the last retention pass.
    #[serde(default)]
    pub retention: RetentionUsage,
    /// `true` if rules or pins have changed since, and the next pass has not ended yet.
    #[serde(default)]
    pub retention_pass_pending: bool,
    /// Traffic of the clients of all nodes.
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
    /// Protections that take effect with `weir finalize`.
    #[serde(default)]
    pub waiting_for_finalize: Vec<String>,
    /// Names of the members that have not erased all purged blobs yet.
    #[serde(default)]
    pub purge_pending_on: Vec<String>,
    /// The background tasks of the node that responds.
    #[serde(default)]
    pub tasks: Vec<TaskStatus>,
    /// What clients without credentials may do. Older nodes do not report it.
    #[serde(default)]
    pub anonymous: Option<AnonymousStatus>,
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
    /// One of its lost blobs, as `HASH/SIZE`.
    pub blob: String,
}

/// A cache that is asked on a miss.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpstreamStatus {
    pub name: String,
    pub url: String,
}

/// Slots (of 16,384) by the copies of their blobs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SlotCopies {
    /// As many as wanted.
    pub full: u64,
    /// Fewer, and enough for an upload.
    pub quorum: u64,
    /// Fewer than that, and more than one.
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
    /// `joining`, `active` or `draining`; `down` if it did not answer.
    pub state: String,
    /// `leader`, `voter`, `learner` or `none`, in Raft.
    pub role: String,
    pub blobs: u64,
    /// Bytes of its blobs on disk.
    pub bytes: u64,
    /// What `bytes` would be without compression.
    #[serde(default)]
    pub uncompressed_bytes: u64,
    /// Bytes that its compressor has not examined yet.
    #[serde(default)]
    pub uncompressed_backlog_bytes: u64,
    pub capacity_bytes: u64,
    /// `ok`, `refusing` uploads, `stalled`, `fenced` (out of use), or `unknown`.
    pub volume: VolumeState,
    /// The reason why the volume is not `ok`, or why the node is down.
    #[serde(default)]
    pub why: String,
    #[serde(default)]
    pub usage: StoreUsage,
    pub version: String,
    /// The newest cluster version that it supports.
    #[serde(default)]
    pub newest_version: u32,
    pub client: String,
    pub peer: String,
    pub admin: String,
    #[serde(default)]
    pub weight: u32,
    /// `joining`, `active` or `draining`, also while it is down.
    #[serde(default)]
    pub status: String,
    /// Slots that it owns in the current epoch.
    #[serde(default)]
    pub slots: u64,
    /// Active epochs in which it owns blobs.
    #[serde(default)]
    pub epochs: Vec<u64>,
    #[serde(default)]
    pub repair: RepairStatus,
    #[serde(default)]
    pub scrub: ScrubStatus,
    /// Refs that it withdrew since its start, as their blobs were gone.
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
    /// The reason why its certificate from an ACME CA is missing or not renewed. Empty if all is
    /// well, and none if it uses no such CA.
    #[serde(default)]
    pub acme_trouble: Option<String>,
    /// Time since its process started; 0 if it is down.
    #[serde(default)]
    pub up_seconds: u64,
    /// Names of the members that it reports it cannot reach. The node that answers lists none:
    /// it shows them as down.
    #[serde(default)]
    pub unreachable: Vec<String>,
    /// The reason why it takes no pushes of refs, and may not vote either; empty if it does both.
    #[serde(default)]
    pub raft_trouble: String,
    /// The reason why it cannot use the archive's bucket; empty if it can, or there is none.
    #[serde(default)]
    pub archive_trouble: String,
    /// `true` if it evicts blobs that a node with more room keeps.
    #[serde(default)]
    pub short_of_room: bool,
    /// Age of its oldest write or sync that has not returned.
    #[serde(default)]
    pub oldest_write_ms: u64,
    /// Seconds by which its clock is ahead of the median of all nodes; none if it is down.
    #[serde(default)]
    pub clock_offset_seconds: Option<i64>,
    /// Times since its start that it set its state aside and reloaded it from the leader.
    #[serde(default)]
    pub state_reloads: u64,
    /// Log lines that it dropped since its start, because standard error was blocked.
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

#[doc(hidden)]
pub use self::{
    DegradedGuarantee as DegradedPromise,
    guarantees::{
        GUARANTEES as PROMISES, guarantee_name as promise_name, guarantees_text as promises_text,
    },
};

/// A guarantee that is degraded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DegradedGuarantee {
    /// Numbers of the promises, e.g. `P1, P2`.
    pub promise: String,
    /// Their names, in the same order.
    #[serde(default)]
    pub promise_names: Vec<String>,
    pub what: String,
    /// Duration so far, as far as this node has seen it.
    pub since_seconds: u64,
    /// The condition that ends it.
    pub until: String,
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
    /// Its name.
    pub node: String,
    pub zone: String,
    #[serde(flatten)]
    pub loss: FailureImpact,
}

/// A setting of the cluster, as `weir settings set` takes it.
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

    /// `true` if it can leave without loss: it owns nothing in any active epoch, and
    /// every blob that it held for others is confirmed at its owners.
    #[must_use]
    pub fn holds_no_sole_copy(&self) -> bool {
        self.is_up()
            && self.epochs.is_empty()
            && self.repair.surplus_blobs == 0
            && self.repair.settled
    }
}

impl ClusterStatus {
    /// The sum of a figure over all nodes.
    pub(crate) fn sum(&self, of: fn(&NodeStatus) -> u64) -> u64 {
        self.nodes.iter().map(of).sum()
    }

    /// The least of a figure over the nodes that have it.
    pub(crate) fn least(&self, of: fn(&NodeStatus) -> Option<u64>) -> Option<u64> {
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
