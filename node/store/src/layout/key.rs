//! Packed forms of a digest, shared by the index and the files on disk.

use weir_core::{Digest, DigestFunction, Keyspace, blob::SMALL_BLOB_BYTES, types::key::BlobKind};

/// Bits of the size in a [`SmallKey`].
const SIZE_BITS: u32 = 24;
const _: () = assert!(SMALL_BLOB_BYTES < 1 << SIZE_BITS);

/// The digest of a small blob in 40 bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SmallKey {
    pub(crate) hash: [u8; 32],
    /// The size in three bytes, and above it kind and digest function: 0 for the SHA-256 blobs
    /// of the CAS.
    pub(super) size_and_kind: u32,
    pub(crate) namespace: u32,
}

impl SmallKey {
    pub(crate) fn of(digest: &Digest) -> Self {
        Self {
            hash: digest.hash,
            size_and_kind: size_and_kind(digest),
            namespace: digest.space.namespace,
        }
    }

    pub(crate) fn size(&self) -> u32 {
        self.size_and_kind & ((1 << SIZE_BITS) - 1)
    }

    pub(crate) fn digest(&self) -> Digest {
        Digest {
            hash: self.hash,
            size: u64::from(self.size()),
            space: space_of(self.size_and_kind >> SIZE_BITS, self.namespace),
        }
    }

    pub(crate) fn is(&self, digest: &Digest) -> bool {
        self.hash == digest.hash
            && self.size_and_kind == size_and_kind(digest)
            && self.namespace == digest.space.namespace
    }
}

/// Prefix of a hash, which identifies a blob in the journal of leases and in the
/// contents of segments. Of two that share it one gains a longer lease.
pub(crate) type Prefix = [u8; 16];

/// Prefix of a hash.
pub(crate) fn prefix_of(hash: &[u8; 32]) -> Prefix {
    let mut prefix = Prefix::default();
    prefix.copy_from_slice(&hash[..size_of::<Prefix>()]);
    prefix
}

fn size_and_kind(digest: &Digest) -> u32 {
    digest.size as u32 | number_of(digest.space) << SIZE_BITS
}

/// Bit of action results in the number of a keyspace without its namespace.
const RESULTS: u32 = 1;
/// Bit of BLAKE3 there.
const BLAKE3: u32 = 2;
/// Bit of chunk lists there.
const CHUNK_LISTS: u32 = 4;

/// Number of a keyspace without its namespace, in one byte.
pub(super) fn number_of(space: Keyspace) -> u32 {
    let kind = match space.kind {
        BlobKind::Cas => 0,
        BlobKind::ActionResult => RESULTS,
        BlobKind::ChunkList => CHUNK_LISTS,
    };
    let function = match space.function {
        DigestFunction::Sha256 => 0,
        DigestFunction::Blake3 => BLAKE3,
    };
    kind | function
}

/// The keyspace with a number of [`number_of`].
pub(super) fn space_of(number: u32, namespace: u32) -> Keyspace {
    let mut space = Keyspace::of_namespace(namespace);
    if number & BLAKE3 > 0 {
        space = space.hashed_by(DigestFunction::Blake3);
    }
    match number & !BLAKE3 {
        RESULTS => space.results(),
        CHUNK_LISTS => space.chunk_lists(),
        _ => space,
    }
}
