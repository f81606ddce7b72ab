//! Raft values of format 1, and their conversion to the current types.
//!
//! A value is the byte 2 followed by postcard, which stores no names, so the order of the fields
//! and variants below defines the format. These types are therefore frozen copies, even where the
//! current types still look the same.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use serde::{Deserialize, de::DeserializeOwned};
use weir_core::{ClusterId, Epoch, Keyspace, NodeId};
use weir_metadata::{ClusterVersion, RequestId, legacy::Superseded};
use weir_raft::import;

use super::damaged;

const VERSION: u8 = 2;

/// The cluster version that corresponds to format 1. With a later version, the log checksum would
/// start at each node's own snapshot, and the nodes would appear to have diverged.
const CLUSTER_VERSION: ClusterVersion = ClusterVersion(1);

/// The identity assigned to migrated refs, since format 1 recorded none.
const PUSHED_BY: &str = "anonymous";

pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    let Some((&VERSION, body)) = bytes.split_first() else {
        return Err(damaged("not a Raft value of format 1"));
    };
    match postcard::take_from_bytes(body) {
        Ok((value, [])) => Ok(value),
        Ok(_) => Err(damaged("a Raft value is too long")),
        Err(error) => Err(damaged(format!("a Raft value does not decode: {error}"))),
    }
}

/// A Raft log ID: term and index.
#[derive(Clone, Copy, Deserialize)]
pub(super) struct LogId(u64, u64);

/// A Raft vote: term, node, and whether it is committed.
#[derive(Deserialize)]
pub(super) struct Vote(u64, u64, bool);

#[derive(Deserialize)]
pub(super) enum Payload {
    Blank,
    Normal(u128, Box<Command>),
    Membership(Membership),
}

/// A Raft membership: the sets of voters, and the peer addresses of all nodes.
#[derive(Deserialize)]
pub(super) struct Membership(Vec<BTreeSet<u64>>, BTreeMap<u64, String>);

#[derive(Deserialize)]
pub(super) struct SnapshotHeader {
    last: Option<LogId>,
    membership_entry: Option<LogId>,
    membership: Membership,
    cluster: Option<ClusterId>,
    settings: Settings,
    members: BTreeMap<NodeId, Member>,
    removed: BTreeSet<NodeId>,
    epochs: Vec<EpochPlan>,
    recent: Vec<(u64, Vec<(u64, u128)>)>,
}

#[derive(Deserialize)]
pub(super) enum Command {
    Found(ClusterId, Settings),
    SetRefs(Vec<RefKey>, RefValue),
    RemoveRefs(Vec<(RefKey, u64)>),
    AddMember(NodeId, Member),
    Announce(NodeId, Addresses, u64, Vec<u64>),
    Activate(Vec<NodeId>),
    Drain(NodeId, bool),
    Remove(NodeId, bool),
    Replace(NodeId, NodeId, Member),
    Relabel(NodeId, Share),
    HandedOff(NodeId, Epoch),
    Settle(Settings),
}

/// The cluster settings. They also appear in `node.json`, so the field names matter too.
#[derive(Deserialize)]
pub(super) struct Settings {
    replicas: u32,
    write_quorum: u32,
    lease_seconds: u32,
    ref_reads: ReadMode,
    ref_patience_ms: u32,
    initial_nodes: u32,
    auto_remove_seconds: u32,
    repair_bytes_per_second: u64,
    scrub_seconds: u32,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum ReadMode {
    Available,
    Linearizable,
}

#[derive(Deserialize)]
pub(super) struct Member {
    name: String,
    share: Share,
    addresses: Addresses,
    status: MemberStatus,
    boot: u64,
}

#[derive(Deserialize)]
pub(super) struct Share {
    zone: String,
    host: String,
    weight: u32,
}

#[derive(Deserialize)]
pub(super) struct Addresses {
    peer: String,
    client: String,
    admin: String,
}

#[derive(Deserialize)]
enum MemberStatus {
    Joining,
    Active,
    Draining,
}

#[derive(Deserialize)]
struct EpochPlan {
    epoch: Epoch,
    replicas: u32,
    nodes: BTreeMap<NodeId, Share>,
    handed_off: BTreeSet<NodeId>,
}

#[derive(Deserialize)]
pub(super) struct RefKey {
    kind: RefKind,
    instance: String,
    uri: String,
    qualifiers: Vec<(String, String)>,
}

#[derive(Deserialize)]
enum RefKind {
    Blob,
    Directory,
    BuildStream1,
}

#[derive(Deserialize)]
pub(super) struct RefValue {
    digest: Digest,
    manifest: Option<Digest>,
    expire_at: Option<u64>,
    pushed_at: u64,
}

/// A blob's SHA-256 hash and size.
#[derive(Deserialize)]
pub(super) struct Digest(pub(super) [u8; 32], pub(super) u64);

impl From<LogId> for import::LogId {
    fn from(LogId(term, index): LogId) -> Self {
        Self { term, index }
    }
}

impl From<Vote> for import::Vote {
    fn from(Vote(term, node, committed): Vote) -> Self {
        Self {
            term,
            node,
            committed,
        }
    }
}

impl From<Payload> for import::Payload {
    fn from(old: Payload) -> Self {
        match old {
            Payload::Blank => Self::Blank,
            Payload::Normal(id, command) => {
                Self::Command(RequestId(id), Box::new((*command).into()))
            }
            Payload::Membership(membership) => Self::Membership(membership.into()),
        }
    }
}

impl From<Membership> for import::Membership {
    fn from(Membership(voters, nodes): Membership) -> Self {
        Self { voters, nodes }
    }
}

impl From<SnapshotHeader> for import::Header {
    fn from(old: SnapshotHeader) -> Self {
        let request = |(index, id)| (index, RequestId(id));
        let batch = |(last, all): (u64, Vec<_>)| (last, all.into_iter().map(request).collect());
        Self {
            last: old.last.map(Into::into),
            membership_entry: old.membership_entry.map(Into::into),
            membership: old.membership.into(),
            state: weir_metadata::ClusterState {
                cluster: old.cluster,
                version: old.cluster.map(|_| CLUSTER_VERSION).unwrap_or_default(),
                settings: old.settings.into(),
                members: by_node(old.members),
                removed: old.removed,
                epochs: old.epochs.into_iter().map(Into::into).collect(),
                ..weir_metadata::ClusterState::default()
            },
            recent: old.recent.into_iter().map(batch).collect(),
        }
    }
}

impl From<Command> for weir_metadata::Command {
    fn from(old: Command) -> Self {
        match old {
            Command::Found(cluster, settings) => Self::InitCluster {
                cluster,
                version: CLUSTER_VERSION,
                settings: settings.into(),
                access: String::new(),
            },
            Command::SetRefs(keys, value) => Self::from(Superseded::SetRefs {
                keys: keys.into_iter().map(Into::into).collect(),
                value: value.into(),
            }),
            Command::RemoveRefs(refs) => Self::RemoveRefs {
                refs: refs.into_iter().map(|(key, at)| (key.into(), at)).collect(),
                why: String::new(),
                unless_pinned_at: None,
            },
            Command::AddMember(id, member) => Self::AddMember {
                id,
                member: member.into(),
            },
            Command::Announce(id, addresses, boot, known_boots) => Self::Announce {
                id,
                peer_address: addresses.peer,
                client_address: addresses.client,
                admin_address: addresses.admin,
                boot,
                known_boots,
            },
            Command::Activate(nodes) => Self::Activate { nodes },
            Command::Drain(id, on) => Self::Drain { id, on },
            Command::Remove(id, force) => Self::Remove { id, force },
            Command::Replace(old, id, member) => Self::Replace {
                old,
                id,
                member: member.into(),
            },
            Command::Relabel(id, Share { zone, host, weight }) => Self::Relabel {
                id,
                zone,
                host,
                weight,
            },
            Command::HandedOff(id, epoch) => Self::HandedOff { id, epoch },
            Command::Settle(settings) => Self::ChangeSettings {
                settings: settings.into(),
                replaces: None,
            },
        }
    }
}

impl From<Settings> for weir_metadata::Settings {
    fn from(old: Settings) -> Self {
        Self {
            replicas: old.replicas,
            write_quorum: old.write_quorum,
            lease_seconds: old.lease_seconds,
            ref_reads: match old.ref_reads {
                ReadMode::Available => weir_metadata::ReadMode::Confirmed,
                ReadMode::Linearizable => weir_metadata::ReadMode::Linearizable,
            },
            ref_patience_ms: old.ref_patience_ms,
            initial_nodes: old.initial_nodes,
            auto_remove_seconds: old.auto_remove_seconds,
            repair_bytes_per_second: old.repair_bytes_per_second,
            scrub_seconds: old.scrub_seconds,
            ..Self::default()
        }
    }
}

impl From<Member> for weir_metadata::Member {
    fn from(old: Member) -> Self {
        Self {
            name: old.name,
            zone: old.share.zone,
            host: old.share.host,
            weight: old.share.weight,
            peer_address: old.addresses.peer,
            client_address: old.addresses.client,
            admin_address: old.addresses.admin,
            status: match old.status {
                MemberStatus::Joining => weir_metadata::MemberStatus::Joining,
                MemberStatus::Active => weir_metadata::MemberStatus::Active,
                MemberStatus::Draining => weir_metadata::MemberStatus::Draining,
            },
            boot: old.boot,
        }
    }
}

impl From<Share> for weir_metadata::Share {
    fn from(Share { zone, host, weight }: Share) -> Self {
        Self { zone, host, weight }
    }
}

impl From<EpochPlan> for weir_metadata::EpochPlan {
    fn from(old: EpochPlan) -> Self {
        Self {
            epoch: old.epoch,
            replicas: old.replicas,
            nodes: by_node(old.nodes),
            handed_off: old.handed_off,
        }
    }
}

impl From<RefKey> for weir_metadata::RefKey {
    fn from(old: RefKey) -> Self {
        Self {
            kind: match old.kind {
                RefKind::Blob => weir_metadata::RefKind::Blob,
                RefKind::Directory => weir_metadata::RefKind::Directory,
                RefKind::BuildStream1 => weir_metadata::RefKind::BuildStream1,
            },
            instance: old.instance,
            uri: old.uri,
            qualifiers: old.qualifiers,
        }
    }
}

impl From<RefValue> for weir_metadata::RefValue {
    fn from(old: RefValue) -> Self {
        Self {
            digest: old.digest.into(),
            manifest: old.manifest.map(Into::into),
            index_only: false,
            expire_at: old.expire_at,
            pushed_at: old.pushed_at,
            pushed_by: PUSHED_BY.into(),
        }
    }
}

impl From<Digest> for weir_core::Digest {
    fn from(Digest(hash, size): Digest) -> Self {
        let space = Keyspace::SHARED;
        Self { hash, size, space }
    }
}

fn by_node<Old: Into<New>, New>(old: BTreeMap<NodeId, Old>) -> BTreeMap<NodeId, New> {
    old.into_iter().map(|(id, old)| (id, old.into())).collect()
}
