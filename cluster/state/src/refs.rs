//! Refs: keys that resolve to a digest.
//!
//! A cluster may have millions of them, so the names of fields are short where they are
//! written.

pub mod artifact_name;
#[doc(hidden)]
pub mod closure;
pub mod manifest;
#[doc(hidden)]
pub mod rows;

use std::collections::BTreeMap;

use bitflags::bitflags;
use serde::{Deserialize, Serialize};
use weir_core::Digest;

use self::{artifact_name::ArtifactName, manifest::ArtifactParts};
use super::{Pin, PinId, archive::ArchiveId, releases::Memberships};

/// Kind of a ref, by the service it belongs to. The same URI may name one ref of
/// each kind.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RefKind {
    /// Remote Asset, a blob.
    Blob,
    /// Remote Asset, a directory.
    Directory,
    /// BuildStream 1's reference storage: a Directory.
    BuildStream1,
}

/// The key of a ref.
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
    /// Name and value, sorted; part of the key.
    #[serde(rename = "q")]
    pub qualifiers: Vec<(String, String)>,
}

/// Value of a ref, as it was pushed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RefValue {
    #[serde(rename = "d")]
    pub digest: Digest,
    /// Everything the ref needs, as a manifest blob
    /// ([`crate::refs::manifest`]); none if that is the blob itself alone.
    #[serde(rename = "m", default, skip_serializing_if = "Option::is_none")]
    pub manifest: Option<Digest>,
    /// `true` if it was pushed to an index ([`super::Settings::is_index_only`]): its
    /// closure was never checked. Where its instance is no index any more, it is not
    /// shown.
    #[serde(rename = "x")]
    pub index_only: bool,
    /// Unix second of expiry: from then on the ref is not found any more.
    #[serde(rename = "e", default, skip_serializing_if = "Option::is_none")]
    pub expire_at: Option<u64>,
    /// Unix second of the push, in cluster time. Retention rules count from it.
    #[serde(rename = "t")]
    pub pushed_at: u64,
    /// The identity that pushed it, with its aliases. [`Self::pusher`] is the part to display.
    #[serde(rename = "w")]
    pub pushed_by: String,
}

impl RefValue {
    /// The blobs without which the ref is useless, and which are used whenever it
    /// is: when one of them is gone, the ref may be withdrawn. None for an entry
    /// of an index, whose blobs are elsewhere.
    pub fn anchors(&self) -> impl Iterator<Item = Digest> {
        let target = (!self.index_only).then_some(self.digest);
        self.manifest.into_iter().chain(target)
    }

    /// `true` if two values differ at most in who pushed them, and when.
    #[must_use]
    pub fn means_the_same(&self, other: &Self) -> bool {
        let meaning = |it: &Self| (it.digest, it.manifest, it.index_only, it.expire_at);
        meaning(self) == meaning(other)
    }
}

bitflags! {
    /// What the cluster has found out about a ref, beyond what the pusher said.
    #[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
    pub struct RefFlags: u32 {
        /// The ref names an artifact whose target was read, so the next two flags are reliable.
        const INSPECTED = 1;
        /// The artifact records a failed build.
        const FAILED = 2;
        /// The key is the artifact's weak key, which moves with each rebuild of a dependency.
        const WEAK = 4;
        /// No retention rule applies, because a caller who may not push had it downloaded.
        const UNRETAINED = 8;
    }
}

/// See [`Ref::closure_id`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ClosureId(u64, u32, [u8; 12]);

/// The push that first set a ref to its current target.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FirstPush {
    pub by: String,
    /// A Unix second.
    pub at: u64,
}

/// A ref as it is stored.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Ref {
    #[serde(rename = "v")]
    pub value: RefValue,
    /// Unique and increasing over all writes of the cluster (the Raft log index).
    #[serde(rename = "r")]
    pub revision: u64,
    /// The operators' pin without a name.
    #[serde(rename = "p", default, skip_serializing_if = "Option::is_none")]
    pub pin: Option<Pin>,
    /// The inline pins that have a name or an owner. A stored ref has them only if an earlier
    /// cluster version wrote it. `ReleaseReader::expand` fills them from [`Self::releases`].
    #[serde(rename = "s", default, skip_serializing_if = "BTreeMap::is_empty")]
    pub named_pins: BTreeMap<PinId, Pin>,
    /// Revision at which it last gained a pin; see [`super::Retention::pinned`].
    #[serde(rename = "k", default, skip_serializing_if = "super::is_zero")]
    pub pinned: u64,
    /// Parts of the artifact that it does not promise any more, as a retention rule says.
    #[serde(rename = "o", default, skip_serializing_if = "ArtifactParts::is_empty")]
    pub without: ArtifactParts,
    /// The archive that has its closure; see [`super::ClusterState::is_archived`].
    #[serde(rename = "a", default, skip_serializing_if = "Option::is_none")]
    pub archive: Option<ArchiveId>,
    /// The releases that pin it.
    #[serde(rename = "m", default, skip_serializing_if = "Memberships::is_empty")]
    pub releases: Memberships,
    #[serde(rename = "f", default, skip_serializing_if = "RefFlags::is_empty")]
    pub flags: RefFlags,
    /// Set if the same target was pushed again; see [`Self::origin`].
    #[serde(rename = "b", default, skip_serializing_if = "Option::is_none")]
    pub first_push: Option<FirstPush>,
}

impl Ref {
    /// A ref as it is after a push.
    #[must_use]
    pub fn new(value: RefValue, revision: u64) -> Self {
        Self {
            value,
            revision,
            pin: None,
            named_pins: BTreeMap::new(),
            pinned: 0,
            without: ArtifactParts::empty(),
            archive: None,
            releases: Memberships::default(),
            flags: RefFlags::empty(),
            first_push: None,
        }
    }

    /// The identity that first pushed the current target under this key, and the Unix second.
    /// Pushing the same target again neither takes the blame for it nor makes it suspect.
    #[must_use]
    pub fn origin(&self) -> (&str, u64) {
        match &self.first_push {
            Some(first) => (&first.by, first.at),
            None => (&self.value.pushed_by, self.value.pushed_at),
        }
    }

    /// `true` if the ref names an artifact whose outcome is not known yet, and could be.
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

    /// `true` if the ref is known to be a failed build.
    #[must_use]
    pub fn is_failure(&self) -> bool {
        self.flags.contains(RefFlags::FAILED)
    }

    /// Parts of the artifact without which the ref is useless.
    #[must_use]
    pub fn parts(&self) -> ArtifactParts {
        ArtifactParts::all() - self.without
    }
}

/// `true` for an instance and those below it. A prefix matches whole segments: `team` for `team`
/// and `team/a`, not for `teams`.
#[must_use]
pub fn is_within(instance: &str, prefix: &str) -> bool {
    let rest = instance.strip_prefix(prefix);
    prefix.is_empty() || rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

impl RefKey {
    /// A key with sorted qualifiers.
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

    /// Bytes of text in the key.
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

/// Totals of a set of refs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RefCounts {
    pub refs: u64,
    pub pinned: u64,
    /// Unix second of the newest push; 0 if there is none.
    pub newest_push: u64,
}

impl RefCounts {
    pub fn add(&mut self, pushed_at: u64, is_pinned: bool) {
        self.refs += 1;
        self.pinned += u64::from(is_pinned);
        self.newest_push = self.newest_push.max(pushed_at);
    }
}
