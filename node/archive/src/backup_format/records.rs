//! The lines of a backup, and their conversion from the cluster's state.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use weir_core::{ClusterId, Digest};
use weir_metadata::{
    ClusterState, ClusterVersion, Purges, ReadMode, RefKey,
    archive::{ArchiveConfig, signing::Trust},
    client_tokens::TokenTable,
    history::{Entry, Lane},
    push::Block,
    refs::FirstPush,
    upstreams::Upstreams,
};
use weir_proto::cluster::{NamedPin, Pin, RefRow};

use super::{INCREMENT_VERSION, Positions, VERSION};

/// The first line of a backup: the cluster's configuration and members, without the refs.
#[derive(Serialize, Deserialize)]
pub struct Head {
    pub weir_backup: u32,
    pub cluster: String,
    /// Unix time in seconds at which the backup was taken; 0 in files of earlier versions.
    #[serde(default)]
    pub taken_at: u64,
    /// `true` if no majority confirmed that the state was current when the backup was taken.
    #[serde(default)]
    pub stale: bool,
    pub settings: BTreeMap<String, String>,
    /// Text of the cluster's access rules.
    pub access: String,
    /// The cluster version, from 16 on, where `access` alone decides who gets in. Before that,
    /// `--private` could keep a cluster closed whatever its rules said.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<ClusterVersion>,
    /// The client tokens that the access rules do not contain, apart from those of people.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tokens: TokenTable,
    /// Text of the cluster's retention rules.
    #[serde(default)]
    pub retention: String,
    pub nodes: Vec<BackupNode>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub purges: Vec<BackupPurge>,
    /// The removals of action results and values.
    #[serde(default, skip_serializing_if = "Purges::is_empty")]
    pub removals: Purges,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub upstreams: Upstreams,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archive: Option<ArchiveConfig>,
    /// The blob that lists the chunks of purged blobs, as `HASH/SIZE`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub purged_chunks: String,
    /// Keys and checksums by which the cluster recognised the archive's backups as authentic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trust: Option<Trust>,
    /// The name of the backup that this one builds on, if it is an increment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base: Option<String>,
    /// Sequence number in the backup's object name, or 0 if it was not read from a bucket.
    #[serde(skip)]
    pub sequence: u64,
}

/// A purged blob, identified by its hash under each digest function.
#[derive(Serialize, Deserialize)]
pub struct BackupPurge {
    pub hashes: Vec<String>,
    /// Unix time of the purge, in seconds.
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
    /// In version 1, the pin that expires last, which is the only one that a program without named
    /// pins restores. From version 2 on, the operators' unnamed pin.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pin: Option<BackupPin>,
    /// All pins of the ref, if any of them has a name or an owner. Used in version 1 and in
    /// exports.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pins: Vec<BackupNamedPin>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub without: Vec<String>,
    /// Id of [`Head::archive`], if the ref's blobs are in that archive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) archive: Option<u32>,
    #[serde(default, skip_serializing_if = "Positions::is_empty")]
    pub(super) releases: Positions,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    flags: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    first_push: Option<FirstPush>,
}

/// A line in the body of a version 2 backup that is not a ref.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SavedRecord {
    /// A release. Releases are numbered by their position in the backup, starting at 0.
    Release {
        name: String,
        owner: String,
        until: Option<u64>,
        note: String,
    },
    Block {
        key: RefKey,
        target: Digest,
        block: Block,
    },
    /// A history entry. The entries of each lane are written oldest first.
    History { lane: Lane, entry: Box<Entry> },
    /// Records that a lane has discarded its entries up to the Unix time `until`, in seconds.
    Discarded { lane: Lane, until: u64 },
    /// In an increment, the short IDs of the lines of its base that no longer apply.
    Removed(Vec<u64>),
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
    /// Creates the head of a backup of `state`, taken at the Unix time `taken_at`.
    pub fn of(cluster: ClusterId, state: &ClusterState, taken_at: u64) -> Self {
        let version = Some(state.version).filter(|version| *version >= ClusterVersion::NEWEST);
        let mut settings = state.settings.clone();
        if version.is_none() && settings.ref_reads == ReadMode::Confirmed {
            // Release 1.4.0 may have to read this backup, and knows its own default only by this name.
            settings.ref_reads = ReadMode::Available;
        }
        let settings = settings.list().into_iter();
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
        let signing = state
            .archive
            .as_ref()
            .and_then(|archive| archive.signing.as_ref());
        Self {
            weir_backup: VERSION,
            cluster: cluster.to_string(),
            taken_at,
            stale: false,
            version,
            removals: state.purges.clone(),
            settings: settings.map(|(name, value)| (name.into(), value)).collect(),
            access: state.access.text.clone(),
            tokens: state.client_tokens.of_operators(),
            retention: state.retention.rules.text.clone(),
            nodes: nodes.collect(),
            purges: purges.collect(),
            upstreams: state.upstreams.clone(),
            archive: state.archive.as_ref().map(|archive| archive.config.clone()),
            purged_chunks: (state.blob_purges.purged_chunks())
                .map_or_else(String::new, |digest| digest.to_string()),
            trust: signing.map(|signing| signing.trust.clone()),
            base: None,
            sequence: 0,
        }
    }

    /// Returns the names and values of the settings. Before cluster version 16, `refs.reads` had the
    /// default `available`, which stands for today's default.
    pub fn current_settings(&self) -> impl Iterator<Item = (&str, &str)> {
        self.settings
            .iter()
            .map(|(name, value)| match (&**name, &**value, self.version) {
                ("refs.reads", "available", None) => (&**name, ReadMode::default().name()),
                (name, value, _) => (name, value),
            })
    }

    /// Makes this the head of an increment.
    pub(crate) fn set_base(&mut self, name: String) {
        (self.weir_backup, self.base) = (INCREMENT_VERSION, Some(name));
    }
}

impl From<RefRow> for BackupRef {
    fn from(row: RefRow) -> Self {
        let RefRow {
            kind,
            instance,
            uri,
            qualifiers,
            blob,
            manifest,
            index_only,
            expire_at,
            pushed_at,
            pushed_by,
            pin,
            pins,
            without,
            flags,
            first_pushed_at,
            first_pushed_by,
            // The writer decides whether the backup names the archive.
            archive: _,
            // A restore assigns a new revision.
            revision: _,
            // The remaining fields are derived for display.
            digest: _,
            kept_by: _,
            source_parts: _,
            pusher_details: _,
        } = row;
        let pins = pins.into_iter().map(|pin| BackupNamedPin {
            name: pin.name,
            owner: pin.owner,
            until: pin.until,
            note: pin.note,
        });
        Self {
            kind,
            instance,
            uri,
            qualifiers,
            blob,
            manifest,
            index_only,
            expire_at,
            pushed_at,
            pushed_by,
            pin: pin.map(|Pin { until, note }| BackupPin { until, note }),
            pins: pins.collect(),
            without,
            archive: None,
            releases: Positions::default(),
            flags: (flags != 0).then_some(flags),
            first_push: (first_pushed_at > 0).then_some(FirstPush {
                by: first_pushed_by,
                at: first_pushed_at,
            }),
        }
    }
}

impl From<BackupRef> for RefRow {
    fn from(row: BackupRef) -> Self {
        let BackupRef {
            kind,
            instance,
            uri,
            qualifiers,
            blob,
            manifest,
            index_only,
            expire_at,
            pushed_at,
            pushed_by,
            pin,
            pins,
            without,
            archive,
            flags,
            first_push,
            // A row has no releases, so `SavedRef` carries them beside it.
            releases: _,
        } = row;
        let pins = pins.into_iter().map(|pin| NamedPin {
            name: pin.name,
            owner: pin.owner,
            until: pin.until,
            note: pin.note,
        });
        Self {
            kind,
            instance,
            uri,
            qualifiers,
            blob,
            manifest,
            index_only,
            expire_at,
            pushed_at,
            pushed_by,
            pin: pin.map(|BackupPin { until, note }| Pin { until, note }),
            pins: pins.collect(),
            without,
            archive: archive.unwrap_or_default(),
            flags: flags.unwrap_or_default(),
            first_pushed_at: first_push.as_ref().map_or(0, |first| first.at),
            first_pushed_by: first_push.map(|first| first.by).unwrap_or_default(),
            revision: 0,
            digest: String::new(),
            kept_by: Vec::new(),
            source_parts: Vec::new(),
            pusher_details: Vec::new(),
        }
    }
}
