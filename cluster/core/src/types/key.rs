//! Keyspaces: separate sets of blobs, in which identical content counts as different blobs.
//!
//! Every blob key includes its keyspace: in memory, on disk, between nodes and in the Raft state.
//! New kinds of blobs and new digest functions therefore need no format change, and a version that
//! does not know them rejects them instead of mistaking them for shared blobs.

use std::fmt::Write;

use super::{
    blob_hash::BlobHash,
    digest::{Digest, DigestFunction},
    ids::Slot,
};

/// Length of a packed keyspace: kind u8, digest function u8, namespace as big-endian
/// u32.
pub const KEYSPACE_BYTES: usize = 6;

/// The kind of a stored blob, which is encoded as its number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum BlobKind {
    /// A CAS blob, whose key contains the hash of its content.
    Cas = 1,
    /// An action cache record: one version of an action's result. The hash in its key combines the
    /// record's first bytes with the hash of its content; see `Keyspace::hash_of`.
    ActionResult = 2,
    /// The record that links a chunked blob to its chunks (`weir_replication::chunking`). It uses
    /// the blob's hash, so it has the same owners, and it contains its own checksum.
    ChunkList = 3,
}

/// Size of every [`BlobKind::ChunkList`] record. The size is fixed so that the record's key can be
/// derived from the blob's digest. A record starts with the blob's hash and ends with a checksum.
pub const CHUNK_LIST_BYTES: usize = 104;

/// Number of leading bytes of a chunk list record that its checksum covers.
pub(crate) const CHUNK_LIST_BODY_BYTES: usize = CHUNK_LIST_BYTES - 16;

/// Number of leading bytes of a blob that `Keyspace::hash_of` reads.
pub(crate) const HEAD_BYTES: usize = CHUNK_LIST_BYTES;

/// Computes the checksum that follows `body` in a chunk list record.
pub(crate) fn chunk_list_checksum(body: &[u8]) -> [u8; 16] {
    let mut checksum = [0; 16];
    checksum.copy_from_slice(&DigestFunction::Sha256.hash(body)[..16]);
    checksum
}

/// Number of leading bytes of an action cache record that are copied verbatim into its hash: the
/// [`ActionKey`], then the version as a big-endian u32.
pub const RECORD_HEAD_BYTES: usize = size_of::<ActionKey>() + 4;

/// The key of an action in the action cache. It is a hash of the instance name and the action's
/// hash. The action's size is excluded because HTTP clients do not send it. The hash of every
/// record of the action's results starts with this key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ActionKey(pub [u8; 16]);

/// All keys of one kind, digest function and namespace.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Keyspace {
    pub kind: BlobKind,
    pub function: DigestFunction,
    /// Namespace 0 is shared by all instances. Other namespaces belong to isolated instances.
    pub namespace: u32,
}

/// Error for a keyspace that this version does not know, because a newer version wrote it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "blobs of kind {kind} with digest function {function} in namespace {namespace} are not known \
     to this version of weir"
)]
pub struct UnknownKeyspace {
    pub kind: u32,
    pub function: u32,
    pub namespace: u32,
}

impl BlobKind {
    /// Returns the name of the kind, as shown in text and JSON output.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Cas => "cas",
            Self::ActionResult => "action-result",
            Self::ChunkList => "chunk-list",
        }
    }
}

impl Keyspace {
    /// The keyspace of SHA-256 blobs that all instances share.
    pub const SHARED: Self = Self::of_namespace(0);

    /// Returns the keyspace of SHA-256 blobs in `namespace`.
    #[must_use]
    pub const fn of_namespace(namespace: u32) -> Self {
        Self {
            kind: BlobKind::Cas,
            function: DigestFunction::Sha256,
            namespace,
        }
    }

    /// Returns this keyspace with a different digest function.
    #[must_use]
    pub const fn hashed_by(self, function: DigestFunction) -> Self {
        Self { function, ..self }
    }

    /// Returns the keyspace of action cache records with the same digest function and namespace.
    #[must_use]
    pub const fn results(self) -> Self {
        Self {
            kind: BlobKind::ActionResult,
            ..self
        }
    }

    /// Returns the keyspace of chunk list records with the same digest function and namespace.
    #[must_use]
    pub const fn chunk_lists(self) -> Self {
        Self {
            kind: BlobKind::ChunkList,
            ..self
        }
    }

    /// Returns the hash that identifies a blob in this keyspace, given its first bytes and the
    /// `hash` of its content.
    ///
    /// A CAS blob is identified by `hash` itself.
    ///
    /// An action cache record is identified by its first [`RECORD_HEAD_BYTES`] followed by a prefix
    /// of `hash`. All versions of a result therefore share a prefix and a slot, the newest has the
    /// highest hash, and records are immutable.
    ///
    /// A chunk list record is identified by the blob hash that it starts with, provided that its
    /// checksum is valid.
    #[must_use]
    pub(crate) fn hash_of(self, head: &[u8; HEAD_BYTES], mut hash: [u8; 32]) -> [u8; 32] {
        match self.kind {
            BlobKind::Cas => {}
            BlobKind::ActionResult => {
                hash.copy_within(..32 - RECORD_HEAD_BYTES, RECORD_HEAD_BYTES);
                hash[..RECORD_HEAD_BYTES].copy_from_slice(&head[..RECORD_HEAD_BYTES]);
            }
            BlobKind::ChunkList => {
                let (body, checksum) = head.split_at(CHUNK_LIST_BODY_BYTES);
                if chunk_list_checksum(body) == checksum {
                    hash.copy_from_slice(&body[..32]);
                }
            }
        }
        hash
    }

    /// Decodes a keyspace from its numbers. Fails if this version does not know the kind or the
    /// digest function.
    fn from_numbers(kind: u8, function: u8, namespace: u32) -> Result<Self, UnknownKeyspace> {
        let kinds = [BlobKind::Cas, BlobKind::ActionResult, BlobKind::ChunkList];
        let known_kind = kinds.into_iter().find(|known| *known as u8 == kind);
        let functions = DigestFunction::ALL;
        let known_function = functions.into_iter().find(|known| *known as u8 == function);
        match known_kind.zip(known_function) {
            Some((kind, function)) => Ok(Self {
                kind,
                function,
                namespace,
            }),
            None => Err(UnknownKeyspace {
                kind: kind.into(),
                function: function.into(),
                namespace,
            }),
        }
    }

    #[must_use]
    pub const fn pack(self) -> [u8; KEYSPACE_BYTES] {
        let [a, b, c, d] = self.namespace.to_be_bytes();
        [self.kind as u8, self.function as u8, a, b, c, d]
    }

    /// Unpacks the keyspace at offset `at`. The whole packed keyspace must lie within `bytes`.
    pub fn unpack_at(bytes: &[u8], at: usize) -> Result<Self, UnknownKeyspace> {
        let mut packed = [0; KEYSPACE_BYTES];
        packed.copy_from_slice(&bytes[at..at + KEYSPACE_BYTES]);
        Self::try_from(packed)
    }
}

impl Digest {
    /// Formats the whole key as a valid file name: `HASH-SIZE` for a shared blob, followed by
    /// `-KIND-FUNCTION-NAMESPACE` for any other.
    #[must_use]
    pub fn key(&self) -> String {
        let mut text = format!("{}-{}", self.hash_hex(), self.size);
        if self.space != Keyspace::SHARED {
            let kind = self.space.kind as u8;
            let function = self.space.function as u8;
            let namespace = self.space.namespace;
            // Writing to a `String` cannot fail.
            _ = write!(text, "-{kind}-{function}-{namespace}");
        }
        text
    }

    /// Parses the output of [`Self::key`]. Returns `None` if the text is not a key.
    pub fn parse_key(text: &str) -> Result<Option<Self>, UnknownKeyspace> {
        let mut words = text.split('-');
        let digest = words.next().zip(words.next());
        let digest = digest.and_then(|(hash, size)| Self::parse(hash, size.parse().ok()?).ok());
        let numbers: Vec<&str> = words.collect();
        let space = match numbers[..] {
            [] => Some(Ok(Keyspace::SHARED)),
            [kind, function, namespace] => {
                let numbers = (kind.parse().ok()).zip(function.parse().ok());
                let numbers = numbers.zip(namespace.parse().ok());
                numbers.map(|((kind, function), namespace)| {
                    Keyspace::from_numbers(kind, function, namespace)
                })
            }
            _ => None,
        };
        let Some((digest, space)) = digest.zip(space) else {
            return Ok(None);
        };
        let digest = digest.within(space?);
        // Accept only the canonical form, without signs or leading zeros.
        Ok(Some(digest).filter(|digest| digest.key() == text))
    }
}

impl TryFrom<[u8; KEYSPACE_BYTES]> for Keyspace {
    type Error = UnknownKeyspace;

    fn try_from([kind, function, a, b, c, d]: [u8; KEYSPACE_BYTES]) -> Result<Self, Self::Error> {
        Self::from_numbers(kind, function, u32::from_be_bytes([a, b, c, d]))
    }
}

impl ActionKey {
    /// Computes the key of an action in an instance.
    #[must_use]
    pub fn of(instance: &str, action: BlobHash) -> Self {
        let mut name = action.pack().to_vec();
        name.extend_from_slice(instance.as_bytes());
        let mut key = [0; 16];
        key.copy_from_slice(&Digest::of(&name).hash[..16]);
        Self(key)
    }

    /// Returns the key of the action that a result record belongs to.
    #[must_use]
    pub fn of_record(record: &Digest) -> Self {
        let mut key = [0; 16];
        key.copy_from_slice(&record.hash[..16]);
        Self(key)
    }

    /// Returns the slot that holds the action's result records.
    #[must_use]
    pub fn slot(self) -> Slot {
        let mut hash = [0; 32];
        hash[..self.0.len()].copy_from_slice(&self.0);
        Slot::of_hash(&hash)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ISOLATED: Keyspace = Keyspace::of_namespace(256);

    #[test]
    fn packed_and_written_keys_stay_as_they_are() {
        assert_eq!(Keyspace::SHARED.pack(), [1, 1, 0, 0, 0, 0]);
        assert_eq!(ISOLATED.pack(), [1, 1, 0, 0, 1, 0]);
        assert_eq!(ISOLATED.results().pack(), [2, 1, 0, 0, 1, 0]);
        let hash = Digest::EMPTY.hash_hex();
        assert_eq!(Digest::EMPTY.key(), format!("{hash}-0"));
        let digest = Digest {
            hash: [0xab; 32],
            size: 300,
            space: ISOLATED,
        };
        let hash = digest.hash_hex();
        assert_eq!(digest.key(), format!("{hash}-300-1-1-256"));
    }

    #[test]
    fn keys_of_unknown_keyspaces_are_never_taken_for_blobs() {
        let hash = Digest::EMPTY.hash_hex();
        for (packed, kind, function, namespace) in [
            ([9, 1, 0, 0, 0, 7], 9, 1, 7),
            ([2, 2, 0, 0, 0, 7], 2, 2, 7),
            ([0, 1, 0, 0, 0, 0], 0, 1, 0),
            ([1, 10, 0, 0, 0, 0], 1, 10, 0),
        ] {
            let unknown = UnknownKeyspace {
                kind,
                function,
                namespace,
            };
            assert_eq!(Keyspace::unpack_at(&packed, 0), Err(unknown));
            let name = format!("{hash}-5-{kind}-{function}-{namespace}");
            assert_eq!(Digest::parse_key(&name), Err(unknown));
        }
    }

    #[test]
    fn texts_that_no_key_is_written_as_are_none() {
        let digest = Digest::of(b"weir");
        for digest in [digest, digest.within(ISOLATED)] {
            assert_eq!(Digest::parse_key(&digest.key()), Ok(Some(digest)));
        }
        let hash = digest.hash_hex();
        for text in [
            "",
            "-",
            &hash,
            &format!("{hash}-"),
            &format!("{hash}-05"),
            &format!("{hash}-+5"),
            &format!("{hash}-5-"),
            &format!("{hash}-5-1"),
            &format!("{hash}-5-x-1-0"),
            &format!("{hash}-5-1-1-0"),
            &format!("{hash}-5-1-1-07"),
            &format!("{hash}-5-1-1-0-0"),
        ] {
            assert_eq!(Digest::parse_key(text), Ok(None), "{text}");
        }
    }
}
