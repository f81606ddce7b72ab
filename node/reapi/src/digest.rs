//! Digests in the messages of the Remote Execution API, and in the directories that
//! clients store.

use weir_core::{Digest, DigestFunction, Keyspace};
use weir_proto::reapi;

/// Error for a client-supplied digest that cannot identify a blob.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct InvalidDigest(String);

/// Parses a digest from a client.
///
/// A digest of size zero must have the hash of the empty input. Stores treat every such digest as
/// the empty blob, and would otherwise return content that does not match it.
pub fn parse(wire: &reapi::Digest) -> Result<Digest, InvalidDigest> {
    let digest = Digest::parse(&wire.hash, wire.size_bytes)
        .map_err(|error| InvalidDigest(format!("digest is malformed: {error}")))?;
    check_empty(digest)
}

/// Rejects a digest of size zero with a wrong hash; see [`parse`].
pub fn check_empty(digest: Digest) -> Result<Digest, InvalidDigest> {
    let is_of_nothing = |function: &DigestFunction| function.hash_of_nothing() == digest.hash;
    if digest.size == 0 && !DigestFunction::ALL.iter().any(is_of_nothing) {
        return Err(InvalidDigest(format!(
            "digest {digest} is invalid: its size is 0, but its hash is not that of the empty blob"
        )));
    }
    Ok(digest)
}

/// Parses a required digest field. `field` is its name for the error message.
pub fn required(wire: Option<&reapi::Digest>, field: &str) -> Result<Digest, InvalidDigest> {
    match wire {
        Some(wire) => parse(wire),
        None => Err(InvalidDigest(format!("{field} is not set"))),
    }
}

/// Parses a digest field of a stored message into the keyspace `space`. Returns `None` if it is
/// unset or malformed.
pub fn within(field: Option<&reapi::Digest>, space: Keyspace) -> Option<Digest> {
    Some(parse(field?).ok()?.within(space))
}

/// Converts a digest to its Protobuf message.
pub fn to_wire(digest: Digest) -> reapi::Digest {
    reapi::Digest {
        hash: digest.hash_hex(),
        // Sizes come from the wire or from blobs in memory, so they fit.
        size_bytes: i64::try_from(digest.size).unwrap_or(i64::MAX),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_of_zero_needs_the_hash_of_nothing() {
        let mut wire = to_wire(Digest::EMPTY);
        assert_eq!(parse(&wire).unwrap(), Digest::EMPTY);
        wire.hash = Digest::of(b"a").hash_hex();
        assert!(parse(&wire).is_err());
    }
}
