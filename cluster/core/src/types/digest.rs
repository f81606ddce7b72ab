//! Digests, which identify blobs by hash and size.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_bytes::ByteArray;
use weir_hash::Batch;

use super::{
    hasher::hash_all,
    ids::Slot,
    key::{HEAD_BYTES, KEYSPACE_BYTES, Keyspace, UnknownKeyspace},
};

/// Length of a packed digest without its keyspace: 32 bytes of hash, then the size as a big-endian
/// u64.
pub const NAME_BYTES: usize = 40;

/// Length of a packed digest: its keyspace, hash and size.
pub const PACKED_BYTES: usize = KEYSPACE_BYTES + NAME_BYTES;

/// The hash function of a digest. On disk and between nodes it is encoded as its number in the
/// Remote Execution API, so adding a function needs no format change.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
#[repr(u8)]
pub enum DigestFunction {
    /// SHA-256 (FIPS 180-4).
    #[default]
    Sha256 = 1,
    /// BLAKE3 with a 32-byte output.
    Blake3 = 9,
}

/// Key of a blob: the hash and the size of its bytes, and the keyspace that it is in. The same
/// bytes in two keyspaces are two blobs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "Packed", try_from = "Packed")]
pub struct Digest {
    pub hash: [u8; 32],
    pub size: u64,
    pub space: Keyspace,
}

/// A digest is serialized in its packed form.
type Packed = ByteArray<PACKED_BYTES>;

/// Error from parsing or unpacking a digest.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DigestError {
    #[error("hash has {0} characters, expected 64 hexadecimal digits")]
    HashLength(usize),
    #[error("hash has a character that is not a lower-case hexadecimal digit")]
    HashCharacter,
    #[error("size {0} is negative")]
    NegativeSize(i64),
    #[error("packed digests take {PACKED_BYTES} bytes each, got {0} bytes")]
    PackedLength(usize),
    #[error(transparent)]
    Keyspace(#[from] UnknownKeyspace),
}

impl DigestFunction {
    pub const ALL: [Self; 2] = [Self::Sha256, Self::Blake3];

    /// Returns the function's name as used in Remote Execution API resource names.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Sha256 => "sha256",
            Self::Blake3 => "blake3",
        }
    }

    /// Returns the hash of the empty input.
    #[must_use]
    pub const fn hash_of_nothing(self) -> [u8; 32] {
        match self {
            Self::Sha256 => Digest::EMPTY.hash,
            Self::Blake3 => [
                0xaf, 0x13, 0x49, 0xb9, 0xf5, 0xf9, 0xa1, 0xa6, 0xa0, 0x40, 0x4d, 0xea, 0x36, 0xdc,
                0xc9, 0x49, 0x9b, 0xcb, 0x25, 0xc9, 0xad, 0xc1, 0x12, 0xb7, 0xcc, 0x9a, 0x93, 0xca,
                0xe4, 0x1f, 0x32, 0x62,
            ],
        }
    }
}

impl Digest {
    /// The digest of the empty blob, which is always present and never stored.
    pub const EMPTY: Self = Self {
        hash: [
            0xe3, 0xb0, 0xc4, 0x42, 0x98, 0xfc, 0x1c, 0x14, 0x9a, 0xfb, 0xf4, 0xc8, 0x99, 0x6f,
            0xb9, 0x24, 0x27, 0xae, 0x41, 0xe4, 0x64, 0x9b, 0x93, 0x4c, 0xa4, 0x95, 0x99, 0x1b,
            0x78, 0x52, 0xb8, 0x55,
        ],
        size: 0,
        space: Keyspace::SHARED,
    };

    /// Computes the SHA-256 digest of `bytes` in the shared keyspace.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        Self {
            hash: DigestFunction::Sha256.hash(bytes),
            size: bytes.len() as u64,
            space: Keyspace::SHARED,
        }
    }

    /// Computes the digest of bytes in a keyspace.
    #[must_use]
    pub fn of_within(bytes: &[u8], space: Keyspace) -> Self {
        Self::with_hash(bytes, space, space.function.hash(bytes))
    }

    /// Computes the digests of several blobs, faster than calling [`Self::of_within`] on each.
    #[must_use]
    pub fn of_all(blobs: &[(&[u8], Keyspace)]) -> Vec<Self> {
        Self::of_all_after(blobs, |_| ())
    }

    /// Like [`Self::of_all`], but passes the callback `first` to [`hash_all`].
    pub(crate) fn of_all_after(
        blobs: &[(&[u8], Keyspace)],
        first: impl FnOnce(&mut Batch<'_>),
    ) -> Vec<Self> {
        let messages = blobs.iter().map(|(bytes, space)| (space.function, *bytes));
        let hashes = hash_all(&Vec::from_iter(messages), first);
        let digest =
            |((bytes, space), hash): (&(&[u8], _), _)| Self::with_hash(bytes, *space, hash);
        blobs.iter().zip(hashes).map(digest).collect()
    }

    fn with_hash(bytes: &[u8], space: Keyspace, hash: [u8; 32]) -> Self {
        let mut head = [0; HEAD_BYTES];
        let len = head.len().min(bytes.len());
        head[..len].copy_from_slice(&bytes[..len]);
        Self {
            hash: space.hash_of(&head, hash),
            size: bytes.len() as u64,
            space,
        }
    }

    /// Returns `true` if `bytes` match this digest.
    #[must_use]
    pub fn is_of(&self, bytes: &[u8]) -> bool {
        Self::of_within(bytes, self.space) == *self
    }

    /// Returns the digest of the same content in another CAS keyspace.
    #[must_use]
    pub fn within(self, space: Keyspace) -> Self {
        Self { space, ..self }
    }

    /// Parses a Remote Execution API digest: 64 lower-case hexadecimal digits and a non-negative
    /// size. The result is in the shared keyspace.
    pub fn parse(hash: &str, size: i64) -> Result<Self, DigestError> {
        let size = u64::try_from(size).map_err(|_| DigestError::NegativeSize(size))?;
        Ok(Self {
            hash: parse_hash(hash)?,
            size,
            space: Keyspace::SHARED,
        })
    }

    /// Returns the hash as 64 lower-case hexadecimal digits.
    #[must_use]
    pub fn hash_hex(&self) -> String {
        hex(&self.hash)
    }

    /// Returns the slot that this blob belongs to.
    #[must_use]
    pub fn slot(&self) -> Slot {
        Slot::of_hash(&self.hash)
    }

    #[must_use]
    pub fn is_empty_blob(&self) -> bool {
        self.size == 0
    }

    /// Unpacks the digest at offset `at`. The whole packed digest must lie within `bytes`.
    pub fn unpack_at(bytes: &[u8], at: usize) -> Result<Self, UnknownKeyspace> {
        let space = Keyspace::unpack_at(bytes, at)?;
        Ok(Self::unpack_name(bytes, at + KEYSPACE_BYTES, space))
    }

    /// Unpacks the hash and size at offset `at` into a digest in `space`. Both must lie within
    /// `bytes`.
    #[must_use]
    pub fn unpack_name(bytes: &[u8], at: usize, space: Keyspace) -> Self {
        let (hash, size) = bytes[at..at + NAME_BYTES].split_at(32);
        let mut digest = Self::EMPTY.within(space);
        digest.hash.copy_from_slice(hash);
        digest.size = size
            .iter()
            .fold(0, |size, byte| size << 8 | u64::from(*byte));
        digest
    }

    /// Appends the packed digest to `out`.
    pub fn pack_into(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&Packed::from(*self)[..]);
    }

    /// Appends the hash and size to `out`, without the keyspace.
    pub fn pack_name_into(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.hash);
        out.extend_from_slice(&self.size.to_be_bytes());
    }
}

/// Packs digests for messages between nodes.
#[must_use]
pub fn pack(digests: &[Digest]) -> Vec<u8> {
    let mut out = Vec::with_capacity(digests.len() * PACKED_BYTES);
    for digest in digests {
        digest.pack_into(&mut out);
    }
    out
}

/// Unpacks a sequence of packed digests.
pub fn unpack(packed: &[u8]) -> Result<Vec<Digest>, DigestError> {
    let (items, rest) = packed.as_chunks::<PACKED_BYTES>();
    if !rest.is_empty() {
        return Err(DigestError::PackedLength(packed.len()));
    }
    let digests = items.iter().map(|item| Digest::unpack_at(item, 0));
    Ok(digests.collect::<Result<_, _>>()?)
}

pub(super) fn parse_hash(text: &str) -> Result<[u8; 32], DigestError> {
    let digits = text.as_bytes().try_into();
    let digits = digits.map_err(|_| DigestError::HashLength(text.len()))?;
    hash_of_hex(digits).ok_or(DigestError::HashCharacter)
}

/// Decodes 64 lower-case hexadecimal digits. Returns `None` if any other character occurs.
///
/// The loop has no early exit, so that the compiler can process 16 digits at a time.
#[must_use]
pub fn hash_of_hex(digits: &[u8; 64]) -> Option<[u8; 32]> {
    let mut nibbles = [0; 64];
    let mut is_valid = true;
    for (nibble, digit) in nibbles.iter_mut().zip(digits) {
        is_valid &= (digit.wrapping_sub(b'0') < 10) | (digit.wrapping_sub(b'a') < 6);
        // Letters have bit 6 set, and their low four bits start at 1 for `a`.
        *nibble = (digit & 15) + 9 * (digit >> 6);
    }
    let mut hash = [0; 32];
    for (byte, [high, low]) in hash.iter_mut().zip(nibbles.as_chunks().0) {
        *byte = high << 4 | low;
    }
    is_valid.then_some(hash)
}

pub fn hex(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let mut out = String::with_capacity(bytes.len() * 2);
    for byte in bytes {
        out.push(char::from(DIGITS[usize::from(byte >> 4)]));
        out.push(char::from(DIGITS[usize::from(byte & 15)]));
    }
    out
}

impl From<Digest> for Packed {
    fn from(Digest { hash, size, space }: Digest) -> Self {
        let mut packed = [0; PACKED_BYTES];
        packed[..KEYSPACE_BYTES].copy_from_slice(&space.pack());
        packed[KEYSPACE_BYTES..KEYSPACE_BYTES + 32].copy_from_slice(&hash);
        packed[KEYSPACE_BYTES + 32..].copy_from_slice(&size.to_be_bytes());
        Self::new(packed)
    }
}

impl TryFrom<Packed> for Digest {
    type Error = UnknownKeyspace;

    fn try_from(packed: Packed) -> Result<Self, UnknownKeyspace> {
        Self::unpack_at(&*packed, 0)
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.hash_hex(), self.size)
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}…/{}", &self.hash_hex()[..8], self.size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lower_case_hexadecimal_digits_spell_a_hash() {
        for (place, character) in (0..64).flat_map(|place| (0..=u8::MAX).map(move |c| (place, c))) {
            let mut digits = [b'0'; 64];
            digits[place] = character;
            let is_digit = matches!(character, b'0'..=b'9' | b'a'..=b'f');
            let spelled = hash_of_hex(&digits).map(|hash| hex(&hash).into_bytes());
            assert_eq!(spelled, is_digit.then(|| digits.to_vec()), "{digits:?}");
        }
    }

    #[test]
    fn the_empty_blob_is_what_sha256_says() {
        assert_eq!(Digest::of(b""), Digest::EMPTY);
    }

    #[test]
    fn text_and_packed_forms_come_back_unchanged() {
        let mut digests = [Digest::of(b"a"), Digest::EMPTY, Digest::of(&[7; 70_000])];
        for digest in digests {
            let size = i64::try_from(digest.size).unwrap();
            assert_eq!(Digest::parse(&digest.hash_hex(), size), Ok(digest));
        }
        digests[0].space.namespace = 7;
        assert_eq!(unpack(&pack(&digests)), Ok(digests.to_vec()));
    }

    #[test]
    fn packed_digests_stay_as_they_are() {
        let digest = Digest {
            hash: [0xab; 32],
            size: 0x0102,
            space: Keyspace::of_namespace(3),
        };
        let name = [&[0xab; 32][..], &[0, 0, 0, 0, 0, 0, 1, 2]].concat();
        let packed = [&[1, 1, 0, 0, 0, 3][..], &name].concat();
        assert_eq!(pack(&[digest]), packed);
    }

    #[test]
    fn what_is_no_digest_is_refused_with_the_reason() {
        let hash = Digest::EMPTY.hash_hex();
        for (text, size, expected_error) in [
            ("", 0, DigestError::HashLength(0)),
            (&hash[1..], 0, DigestError::HashLength(63)),
            (&hash[2..], 0, DigestError::HashLength(62)),
            (&hash.to_uppercase()[..], 0, DigestError::HashCharacter),
            (&hash.replace('e', "/")[..], 0, DigestError::HashCharacter),
            (&hash[..], -1, DigestError::NegativeSize(-1)),
        ] {
            assert_eq!(
                Digest::parse(text, size),
                Err(expected_error),
                "{text:?} {size}"
            );
        }
        assert_eq!(unpack(&[0; 41]), Err(DigestError::PackedLength(41)));
        assert!(matches!(unpack(&[0; 46]), Err(DigestError::Keyspace(_))));
    }
}
