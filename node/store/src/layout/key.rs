//! Packed forms of a digest, shared by the index and the files on disk.

use weir_core::{Digest, DigestFunction, Keyspace, blob::SMALL_BLOB_BYTES, types::key::BlobKind};

/// The number of bits that hold the size in a [`SmallKey`].
const SIZE_BITS: u32 = 24;
const _: () = assert!(SMALL_BLOB_BYTES < 1 << SIZE_BITS);

/// The digest of a small blob, packed into 40 bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SmallKey {
    pub(crate) hash: [u8; 32],
    /// The size in the low three bytes. The top byte holds the blob kind and the digest function,
    /// and is 0 for SHA-256 blobs in the CAS.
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

/// A hash prefix, which identifies a blob in the lease journal and in a segment's table of
/// contents. If two blobs share a prefix, one of them merely gains a longer lease.
pub(crate) type Prefix = [u8; 16];

/// Returns the first 16 bytes of a hash.
pub(crate) fn prefix_of(hash: &[u8; 32]) -> Prefix {
    let mut prefix = Prefix::default();
    prefix.copy_from_slice(&hash[..size_of::<Prefix>()]);
    prefix
}

fn size_and_kind(digest: &Digest) -> u32 {
    digest.size as u32 | number_of(digest.space) << SIZE_BITS
}

/// The bit that marks action results in the one-byte keyspace number.
const RESULTS: u32 = 1;
/// The bit that marks BLAKE3 digests in the one-byte keyspace number.
const BLAKE3: u32 = 2;
/// The bit that marks chunk lists in the one-byte keyspace number.
const CHUNK_LISTS: u32 = 4;

/// Encodes a keyspace's blob kind and digest function, but not its namespace, in one byte.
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

/// Decodes a keyspace from its namespace and a number returned by [`number_of`].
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
