//! Refs: keys that resolve to a digest.
//!
//! A cluster may have millions of refs, so their serialized field names are short.

pub mod artifact_name;
pub mod closure;
pub mod manifest;
pub mod metadata;
pub mod rows;
mod stored;

use std::collections::BTreeMap;

use bitflags::bitflags;
use serde::{Deserialize, Serialize};
use weir_core::Digest;

use self::{artifact_name::ArtifactName, manifest::ArtifactParts};
use super::{Pin, PinId, archive::ArchiveId, releases::Memberships};

/// The kind of a ref, which identifies the service that it belongs to. The same URI may name one
/// ref of each kind.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RefKind {
    /// A Remote Asset ref to a blob.
    Blob,
    /// A Remote Asset ref to a directory.
    Directory,
    /// A ref in BuildStream 1's reference storage, which points to a directory.
    BuildStream1,
}

/// The key of a ref: its kind, instance, URI and qualifiers.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RefKey {
    #[serde(rename = "k")]
    pub kind: RefKind,
    /// Instance name as in the Remote Execution API; may be empty.
    #[serde(rename = "i")]
    pub instance: String,
    #[serde(rename = "u")]
    pub uri: String,
    /// The qualifiers as sorted pairs of name and value. They are part of the key.
    #[serde(rename = "q")]
    pub qualifiers: Vec<(String, String)>,
}

/// Value of a ref, as it was pushed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RefValue {
    #[serde(rename = "d")]
    pub digest: Digest,
    /// Digest of the manifest blob that lists the ref's closure ([`crate::refs::manifest`]), or
    /// `None` if the closure is just the target blob.
    #[serde(rename = "m", default, skip_serializing_if = "Option::is_none")]
    pub manifest: Option<Digest>,
    /// `true` if the ref was pushed to an index-only instance
    /// ([`super::Settings::is_index_only`]), so its closure was never checked. The ref is
    /// hidden if the instance is no longer index-only.
    #[serde(rename = "x")]
    pub index_only: bool,
    /// Unix time at which the ref expires and is no longer served.
    #[serde(rename = "e", default, skip_serializing_if = "Option::is_none")]
    pub expire_at: Option<u64>,
    /// Time of the push, in Unix seconds of cluster time. Retention periods start from it.
    #[serde(rename = "t")]
    pub pushed_at: u64,
    /// The identity that pushed the value, with its aliases. [`Self::pusher`] returns the part to
    /// display.
    #[serde(rename = "w")]
    pub pushed_by: String,
}

impl RefValue {
    /// Returns the ref's manifest and target. Every use of the ref also uses these blobs, and the
    /// ref may be withdrawn if one is lost. The target of an index-only ref is omitted, because it
    /// is stored elsewhere.
    pub fn anchors(&self) -> impl Iterator<Item = Digest> {
        let target = (!self.index_only).then_some(self.digest);
        self.manifest.into_iter().chain(target)
    }

    /// Returns `true` if two values are equal apart from who pushed them and when.
    #[must_use]
    pub fn means_the_same(&self, other: &Self) -> bool {
        let meaning = |value: &Self| {
            (
                value.digest,
                value.manifest,
                value.index_only,
                value.expire_at,
            )
        };
        meaning(self) == meaning(other)
    }
}

bitflags! {
    /// Properties of a ref that the cluster has determined itself, in addition to the pushed value.
    #[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
    pub struct RefFlags: u32 {
        /// The ref names an artifact whose target was read, so `FAILED` and `WEAK` are reliable.
        const INSPECTED = 1;
        /// The artifact records a failed build.
        const FAILED = 2;
        /// The key is the artifact's weak key, which moves with each rebuild of a dependency.
        const WEAK = 4;
        /// No retention rule applies, because the ref was downloaded on behalf of a caller without
        /// push permission.
        const UNRETAINED = 8;
        /// No rule retains the ref yet, because it was pushed while retained blobs took all the
        /// space that the setting `build_reserve` leaves them.
        const OVER_LIMIT = 16;
    }
}

/// A cache key for the closure of a ref. See [`Ref::closure_id`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ClosureId(u64, u32, [u8; 12]);

/// The push that first set a ref to its current target.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FirstPush {
    pub by: String,
    /// Time of the push, in Unix seconds.
    pub at: u64,
}

/// A stored ref: its pushed value, revision, pins and other metadata.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Ref {
    pub value: RefValue,
    /// Raft log index of the write. It increases with every write in the cluster.
    pub revision: u64,
    /// The inline pins. A stored ref has only the operators' unnamed pin here, unless an earlier
    /// cluster version wrote it. `ReleaseReader::expand` adds those of [`Self::releases`].
    pub pins: BTreeMap<PinId, Pin>,
    /// Revision at which the ref last gained a pin; see [`super::Retention::pinned`].
    pub pinned: u64,
    /// The artifact parts that a retention rule has trimmed, and that the ref no longer
    /// guarantees.
    pub without: ArtifactParts,
    /// The archive that contains the ref's closure; see [`super::ClusterState::is_archived`].
    pub archive: Option<ArchiveId>,
    /// The releases that pin this ref.
    pub releases: Memberships,
    pub flags: RefFlags,
    /// The original push, if the same target has been pushed again since; see [`Self::origin`].
    pub first_push: Option<FirstPush>,
}

impl Ref {
    /// Creates a newly pushed ref, without pins or flags.
    #[must_use]
    pub fn new(value: RefValue, revision: u64) -> Self {
        Self {
            value,
            revision,
            pins: BTreeMap::new(),
            pinned: 0,
            without: ArtifactParts::empty(),
            archive: None,
            releases: Memberships::default(),
            flags: RefFlags::empty(),
            first_push: None,
        }
    }

    /// Returns the identity that first pushed the current target under this key, and the Unix time
    /// of that push. Pushing the same target again does not change its attribution.
    #[must_use]
    pub fn origin(&self) -> (&str, u64) {
        match &self.first_push {
            Some(first) => (&first.by, first.at),
            None => (&self.value.pushed_by, self.value.pushed_at),
        }
    }

    /// Returns a key that orders refs by the first push of their current targets. The revision
    /// decides between pushes within one second. A ref that was pushed again has lost its first
    /// revision, and counts as the earliest of its second.
    #[must_use]
    pub fn first_pushed(&self) -> (u64, u64) {
        match &self.first_push {
            Some(first) => (first.at, 0),
            None => (self.value.pushed_at, self.revision),
        }
    }

    /// Returns `true` if the ref names an artifact whose build outcome has not been read yet, and
    /// whose blobs are in this cluster.
    #[must_use]
    pub fn needs_inspection(&self, key: &RefKey) -> bool {
        !self.flags.contains(RefFlags::INSPECTED)
            && !self.value.index_only
            && ArtifactName::of(key).is_some()
    }

    /// Identifies the closure of this ref, for caches. The revision alone does not, because one
    /// command can restore many different refs.
    #[must_use]
    pub fn closure_id(&self) -> ClosureId {
        let hash = self.value.manifest.unwrap_or(self.value.digest).hash;
        ClosureId(
            self.revision,
            self.value.digest.space.namespace,
            std::array::from_fn(|index| hash[index]),
        )
    }

    /// Returns `true` if the ref is known to be a failed build.
    #[must_use]
    pub fn is_failure(&self) -> bool {
        self.flags.contains(RefFlags::FAILED)
    }

    /// Returns the artifact parts that the ref still guarantees.
    #[must_use]
    pub fn parts(&self) -> ArtifactParts {
        ArtifactParts::all() - self.without
    }
}

/// Returns `true` if `instance` equals `prefix` or is below it. Only whole segments match: `team`
/// matches `team` and `team/a`, but not `teams`.
#[must_use]
pub fn is_within(instance: &str, prefix: &str) -> bool {
    let rest = instance.strip_prefix(prefix);
    prefix.is_empty() || rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

impl RefKey {
    /// Creates a key, sorting its qualifiers.
    #[must_use]
    pub fn new(
        kind: RefKind,
        instance: impl Into<String>,
        uri: impl Into<String>,
        mut qualifiers: Vec<(String, String)>,
    ) -> Self {
        qualifiers.sort();
        Self {
            kind,
            instance: instance.into(),
            uri: uri.into(),
            qualifiers,
        }
    }

    /// Returns the total length of the key's strings, in bytes.
    #[must_use]
    pub fn text_bytes(&self) -> usize {
        let qualifiers = self.qualifiers.iter();
        self.instance.len()
            + self.uri.len()
            + qualifiers
                .map(|(name, value)| name.len() + value.len())
                .sum::<usize>()
    }
}

/// Summary statistics of a set of refs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RefCounts {
    pub refs: u64,
    pub pinned: u64,
    /// Unix time of the newest push, or 0 if there is none.
    pub newest_push: u64,
}

impl RefCounts {
    pub fn add(&mut self, pushed_at: u64, is_pinned: bool) {
        self.refs += 1;
        self.pinned += u64::from(is_pinned);
        self.newest_push = self.newest_push.max(pushed_at);
    }
}
