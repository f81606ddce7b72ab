//! The lines of a backup, and their conversion from the cluster's state.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use weir_core::ClusterId;
use weir_proto::cluster::{NamedPin, Pin, RefRow};
use weir_state::{ClusterState, archive::ArchiveConfig, upstreams::Upstreams};

use super::VERSION;

/// Everything but the refs.
#[derive(Serialize, Deserialize)]
pub struct Head {
    pub weir_backup: u32,
    pub cluster: String,
    /// Unix second; 0 in files of earlier versions.
    #[serde(default)]
    pub taken_at: u64,
    /// `true` if no majority has confirmed that the state was current then.
    #[serde(default)]
    pub stale: bool,
    pub settings: BTreeMap<String, String>,
    /// The access rules.
    pub access: String,
    /// The retention rules.
    #[serde(default)]
    pub retention: String,
    pub nodes: Vec<BackupNode>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub purges: Vec<BackupPurge>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub upstreams: Upstreams,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archive: Option<ArchiveConfig>,
    /// The blob that lists the chunks of purged blobs, as `HASH/SIZE`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub purged_chunks: String,
    /// The sequence number in its name, if it was read from a bucket; else 0.
    #[serde(skip)]
    pub sequence: u64,
}

/// A purged blob, by its hash under each digest function.
#[derive(Serialize, Deserialize)]
pub struct BackupPurge {
    pub hashes: Vec<String>,
    /// Unix second.
    pub at: u64,
}

#[derive(Serialize, Deserialize)]
pub struct BackupNode {
    pub name: String,
    pub id: String,
    pub zone: String,
    pub host: String,
    pub weight: u32,
}

/// A ref, with the fields of [`RefRow`].
#[derive(Serialize, Deserialize)]
pub struct BackupRef {
    pub kind: String,
    pub instance: String,
    pub uri: String,
    pub qualifiers: Vec<String>,
    pub blob: String,
    pub manifest: String,
    index_only: bool,
    pub expire_at: u64,
    pushed_at: u64,
    pushed_by: String,
    /// The pin that ends last. It is all that a program without named pins restores.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pin: Option<BackupPin>,
    /// All pins, if any has a name or an owner.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pins: Vec<BackupNamedPin>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub without: Vec<String>,
    /// Id of [`Head::archive`], if that has the ref's blobs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) archive: Option<u32>,
}

#[derive(Serialize, Deserialize)]
pub struct BackupPin {
    until: u64,
    note: String,
}

#[derive(Serialize, Deserialize)]
struct BackupNamedPin {
    name: String,
    owner: String,
    until: u64,
    note: String,
}

impl Head {
    /// The head for a state that was current at a Unix second.
    pub fn of(cluster: ClusterId, state: &ClusterState, taken_at: u64) -> Self {
        let settings = state.settings.list_at(state.version).into_iter();
        let nodes = state.members.iter().map(|(id, row)| BackupNode {
            name: row.name.clone(),
            id: id.to_string(),
            zone: row.zone.clone(),
            host: row.host.clone(),
            weight: row.weight,
        });
        let purges = state.blob_purges.list().into_iter();
        let purges = purges.map(|(purge, hashes)| BackupPurge {
            hashes: hashes.iter().map(ToString::to_string).collect(),
            at: purge.at,
        });
        Self {
            weir_backup: VERSION,
            cluster: cluster.to_string(),
            taken_at,
            stale: false,
            settings: settings.map(|(name, value)| (name.into(), value)).collect(),
            access: state.access.text.clone(),
            retention: state.retention.rules.text.clone(),
            nodes: nodes.collect(),
            purges: purges.collect(),
            upstreams: state.upstreams.clone(),
            archive: state.archive.as_ref().map(|it| it.config.clone()),
            purged_chunks: (state.blob_purges.purged_chunks())
                .map_or_else(String::new, |it| it.to_string()),
            sequence: 0,
        }
    }
}

impl From<RefRow> for BackupRef {
    fn from(row: RefRow) -> Self {
        let pins = row.pins.into_iter().map(|pin| BackupNamedPin {
            name: pin.name,
            owner: pin.owner,
            until: pin.until,
            note: pin.note,
        });
        Self {
            kind: row.kind,
            instance: row.instance,
            uri: row.uri,
            qualifiers: row.qualifiers,
            blob: row.blob,
            manifest: row.manifest,
            index_only: row.index_only,
            expire_at: row.expire_at,
            pushed_at: row.pushed_at,
            pushed_by: row.pushed_by,
            pin: row.pin.map(|Pin { until, note }| BackupPin { until, note }),
            pins: pins.collect(),
            without: row.without,
            archive: None,
        }
    }
}

impl From<BackupRef> for RefRow {
    fn from(row: BackupRef) -> Self {
        let pins = row.pins.into_iter().map(|pin| NamedPin {
            name: pin.name,
            owner: pin.owner,
            until: pin.until,
            note: pin.note,
        });
        Self {
            kind: row.kind,
            instance: row.instance,
            uri: row.uri,
            qualifiers: row.qualifiers,
            blob: row.blob,
            manifest: row.manifest,
            index_only: row.index_only,
            expire_at: row.expire_at,
            pushed_at: row.pushed_at,
            pushed_by: row.pushed_by,
            pin: row.pin.map(|BackupPin { until, note }| Pin { until, note }),
            pins: pins.collect(),
            without: row.without,
            archive: row.archive.unwrap_or_default(),
            ..Self::default()
        }
    }
}
