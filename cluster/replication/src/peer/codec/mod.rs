//! Protobuf codecs for messages between nodes.
//!
//! Invariant: a message that cannot be parsed is [`Error::Invalid`] on the server. On the client it
//! counts as a failure of the responding node.

pub mod check_in;
pub mod error;
pub(super) mod frame;
#[cfg(test)]
mod golden_tests;
pub mod inventory;

use weir_core::{
    BlobHash, Digest, Error, Keyspace,
    types::{
        blob_hash::BLOB_HASH_BYTES,
        digest::{DigestError, unpack},
        key::{ActionKey, KEYSPACE_BYTES},
    },
};
use weir_metadata::action_records::codec::action_key;
use weir_proto::cluster::NewestResultRequest;

/// Maximum size of a message in either direction. It is twice the target size of a batch, which
/// leaves space for digests, framing and a blob that fills a message by itself.
pub(super) const MAX_MESSAGE_BYTES: usize = 8 << 20;

/// Unpacks the digests of a request.
pub fn digests(packed: &[u8]) -> Result<Vec<Digest>, Error> {
    unpack(packed).map_err(|error| match error {
        DigestError::Keyspace(unknown) => unknown.into(),
        other => Error::Invalid(other.to_string()),
    })
}

/// Unpacks the single digest of a request.
pub(super) fn digest(packed: &[u8]) -> Result<Digest, Error> {
    match digests(packed)?[..] {
        [digest] => Ok(digest),
        ref other => Err(Error::Invalid(format!(
            "expected one digest, got {}",
            other.len()
        ))),
    }
}

/// Unpacks the blob hash in a request.
pub(super) fn blob_hash(packed: &[u8]) -> Result<BlobHash, Error> {
    let packed: Result<&[u8; BLOB_HASH_BYTES], _> = packed.try_into();
    let packed = packed
        .map_err(|_| Error::Invalid(format!("expected a hash of {BLOB_HASH_BYTES} bytes")))?;
    Ok(BlobHash::unpack(packed)?)
}

/// Unpacks the record keyspace and the action key in a `NewestResult` request.
pub(super) fn action(request: &NewestResultRequest) -> Result<(Keyspace, ActionKey), Error> {
    let action = action_key(&request.action)?;
    let space: Result<[u8; KEYSPACE_BYTES], _> = (&*request.keyspace).try_into();
    let space = space
        .map_err(|_| Error::Invalid(format!("expected a keyspace of {KEYSPACE_BYTES} bytes")))?;
    Ok((Keyspace::try_from(space)?, action))
}

#[cfg(test)]
mod tests {
    use weir_core::types::digest::pack;

    use super::*;

    #[test]
    fn unknown_keyspaces_and_torn_digests_are_refused() {
        let mut packed = pack(&[Digest::of(b"weir"); 2]);
        assert_eq!(digests(&packed).unwrap().len(), 2);
        assert!(digest(&packed[..46]).is_ok());
        for length in [0, 45, 92] {
            let rejected = digest(&packed[..length]);
            assert!(matches!(rejected, Err(Error::Invalid(_))), "{length}");
        }
        packed[46] = 9;
        let rejected = digests(&packed);
        assert!(
            matches!(rejected, Err(Error::Unsupported(_))),
            "{rejected:?}"
        );
    }
}
