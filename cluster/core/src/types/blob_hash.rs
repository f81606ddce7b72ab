//! Blob hashes without sizes, which is how HTTP clients identify blobs.

use std::fmt;

use super::{
    digest::{Digest, DigestError, hex, parse_hash},
    ids::Slot,
    key::{KEYSPACE_BYTES, Keyspace, UnknownKeyspace},
};

/// Length of a packed hash: its keyspace, then its 32 bytes.
pub const BLOB_HASH_BYTES: usize = KEYSPACE_BYTES + 32;

/// The hash of a blob and its keyspace: a [`Digest`] without the size. It identifies the blob
/// uniquely.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BlobHash {
    pub hash: [u8; 32],
    pub space: Keyspace,
}

impl BlobHash {
    /// Parses 64 lower-case hexadecimal digits as a hash in the shared keyspace.
    pub fn parse(text: &str) -> Result<Self, DigestError> {
        Ok(Self {
            hash: parse_hash(text)?,
            space: Keyspace::SHARED,
        })
    }

    /// Returns the same hash in another keyspace.
    #[must_use]
    pub fn within(self, space: Keyspace) -> Self {
        Self { space, ..self }
    }

    /// Combines the hash with a size into a digest.
    #[must_use]
    pub fn with_size(self, size: u64) -> Digest {
        Digest {
            hash: self.hash,
            size,
            space: self.space,
        }
    }

    /// Returns `true` if this is the hash of the empty blob.
    #[must_use]
    pub fn is_of_empty_blob(&self) -> bool {
        self.hash == self.space.function.hash_of_nothing()
    }

    /// Returns the slot that the blob belongs to.
    #[must_use]
    pub fn slot(&self) -> Slot {
        Slot::of_hash(&self.hash)
    }

    #[must_use]
    pub fn pack(&self) -> [u8; BLOB_HASH_BYTES] {
        let mut packed = [0; BLOB_HASH_BYTES];
        packed[..KEYSPACE_BYTES].copy_from_slice(&self.space.pack());
        packed[KEYSPACE_BYTES..].copy_from_slice(&self.hash);
        packed
    }

    pub fn unpack(packed: &[u8; BLOB_HASH_BYTES]) -> Result<Self, UnknownKeyspace> {
        let mut hash = [0; 32];
        hash.copy_from_slice(&packed[KEYSPACE_BYTES..]);
        let space = Keyspace::unpack_at(packed, 0)?;
        Ok(Self { hash, space })
    }
}

impl From<Digest> for BlobHash {
    fn from(Digest { hash, space, .. }: Digest) -> Self {
        Self { hash, space }
    }
}

impl fmt::Display for BlobHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex(&self.hash))
    }
}

impl fmt::Debug for BlobHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}…", hex(&self.hash[..4]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packed_hashes_stay_as_they_are() {
        let blob = BlobHash {
            hash: [0xab; 32],
            space: Keyspace::of_namespace(3),
        };
        let packed = [&[1, 1, 0, 0, 0, 3][..], &[0xab; 32]].concat();
        assert_eq!(blob.pack()[..], packed);
        assert_eq!(BlobHash::unpack(&blob.pack()), Ok(blob));
        let text = blob.within(Keyspace::SHARED).to_string();
        assert_eq!(BlobHash::parse(&text).unwrap().hash, blob.hash);
    }
}
