//! Converts errors to and from gRPC statuses, preserving their type across the network.
//!
//! Invariant: an [`Error`] that a peer returns is decoded as the same variant. A status that
//! carries no such error becomes [`Error::Unreachable`].

use std::{io, sync::Arc};

use serde::{Deserialize, Serialize};
use tonic::{Code, Status};
use weir_core::{Digest, Epoch, Error, NodeId, types::error::Mismatch};

/// Format version: the first byte of an encoded error. Version 3 uses MessagePack.
const ERROR_VERSION: u8 = 3;

/// The serialized form of an error, carried in the details of a gRPC status.
#[derive(Serialize, Deserialize)]
enum WireError {
    NotFound(Digest),
    Mismatch(Digest, WireMismatch),
    Invalid(String),
    OutOfRange(Digest, u64),
    Exhausted(String),
    Corrupt(Digest),
    Fenced(String),
    StaleEpoch(Epoch, Epoch),
    Io(String, String),
    Internal(String),
    Unsupported(String),
}

#[derive(Serialize, Deserialize)]
enum WireMismatch {
    Hash(Digest),
    TooShort(u64),
    TooLong,
}

/// Converts an error into a gRPC status, with the encoded error in its details.
#[must_use]
pub fn status_of(error: &Error) -> Status {
    let mut details = vec![ERROR_VERSION];
    // Writing to memory cannot fail. Without details, the receiver would treat the status as a
    // transport error.
    _ = rmp_serde::encode::write(&mut details, &to_wire(error));
    Status::with_details(code_of(error), error.to_string(), details.into())
}

/// Converts a gRPC status into the error that the peer encoded in it, or into
/// [`Error::Unreachable`] if it contains none.
#[must_use]
pub fn error_of(node: NodeId, status: &Status) -> Error {
    if let Some((&ERROR_VERSION, encoded)) = status.details().split_first()
        && let Ok(error) = rmp_serde::from_slice(encoded)
    {
        return from_wire(error);
    }
    let cause = format!("{:?}: {}", status.code(), status.message());
    Error::Unreachable { node, cause }
}

/// Returns the gRPC code for one result in a batch, which is zero on success.
#[must_use]
pub(crate) fn item_code<T>(result: &Result<T, Error>) -> u32 {
    match result {
        Ok(_) => 0,
        Err(error) => code_of(error) as u32,
    }
}

/// Converts the gRPC code and message of one failed batch item into an error.
#[must_use]
pub(crate) fn item_error(node: NodeId, digest: Digest, code: u32, message: String) -> Error {
    match i32::try_from(code).map(Code::from_i32) {
        Ok(Code::NotFound) => Error::NotFound(digest),
        Ok(Code::DataLoss) => Error::Corrupt(digest),
        Ok(Code::ResourceExhausted) => Error::Exhausted(message),
        Ok(Code::Unavailable) => {
            // The message is the peer's whole error, and this error prints its first words again.
            let prefix = Error::Fenced(String::new()).to_string();
            Error::Fenced(message.strip_prefix(&prefix).unwrap_or(&message).into())
        }
        // This includes digest mismatches: the bytes were verified before they were sent, so they
        // changed in transit, which is not the client's fault.
        _ => Error::Internal(format!("node {node}: {message}")),
    }
}

fn code_of(error: &Error) -> Code {
    match error {
        Error::NotFound(_) => Code::NotFound,
        Error::Mismatch { .. } | Error::Invalid(_) => Code::InvalidArgument,
        Error::OutOfRange { .. } => Code::OutOfRange,
        Error::Exhausted(_) => Code::ResourceExhausted,
        Error::Corrupt(_) => Code::DataLoss,
        Error::StaleEpoch { .. } => Code::Aborted,
        Error::Fenced(_) | Error::Unreachable { .. } | Error::NoQuorum(_) => Code::Unavailable,
        Error::Unsupported(_) => Code::Unimplemented,
        Error::Io { .. } | Error::Internal(_) => Code::Internal,
    }
}

fn to_wire(error: &Error) -> WireError {
    match error {
        Error::NotFound(digest) => WireError::NotFound(*digest),
        Error::Mismatch { digest, mismatch } => WireError::Mismatch(
            *digest,
            match mismatch {
                Mismatch::Hash { actual } => WireMismatch::Hash(*actual),
                Mismatch::TooShort { got } => WireMismatch::TooShort(*got),
                Mismatch::TooLong => WireMismatch::TooLong,
            },
        ),
        Error::Invalid(what) => WireError::Invalid(what.clone()),
        Error::OutOfRange { digest, offset } => WireError::OutOfRange(*digest, *offset),
        Error::Exhausted(what) => WireError::Exhausted(what.clone()),
        Error::Corrupt(digest) => WireError::Corrupt(*digest),
        Error::Fenced(reason) => WireError::Fenced(reason.clone()),
        Error::StaleEpoch { theirs, ours } => WireError::StaleEpoch(*theirs, *ours),
        Error::Io { doing, source } => WireError::Io(doing.clone(), source.to_string()),
        // A peer only serves its local store, which never calls other nodes.
        Error::Unreachable { .. } | Error::NoQuorum(_) => WireError::Internal(error.to_string()),
        Error::Internal(what) => WireError::Internal(what.clone()),
        Error::Unsupported(what) => WireError::Unsupported(what.clone()),
    }
}

fn from_wire(error: WireError) -> Error {
    match error {
        WireError::NotFound(digest) => Error::NotFound(digest),
        WireError::Mismatch(digest, mismatch) => Error::Mismatch {
            digest,
            mismatch: match mismatch {
                WireMismatch::Hash(actual) => Mismatch::Hash { actual },
                WireMismatch::TooShort(got) => Mismatch::TooShort { got },
                WireMismatch::TooLong => Mismatch::TooLong,
            },
        },
        WireError::Invalid(what) => Error::Invalid(what),
        WireError::OutOfRange(digest, offset) => Error::OutOfRange { digest, offset },
        WireError::Exhausted(what) => Error::Exhausted(what),
        WireError::Corrupt(digest) => Error::Corrupt(digest),
        WireError::Fenced(reason) => Error::Fenced(reason),
        WireError::StaleEpoch(theirs, ours) => Error::StaleEpoch { theirs, ours },
        WireError::Io(doing, source) => Error::Io {
            doing,
            source: Arc::new(io::Error::other(source)),
        },
        WireError::Internal(what) => Error::Internal(what),
        WireError::Unsupported(what) => Error::Unsupported(what),
    }
}

#[cfg(test)]
mod tests {
    use weir_core::types::error::QuorumError;

    use super::*;

    #[test]
    fn errors_come_back_as_they_were() {
        let digest = Digest::of(b"blob");
        let mismatch = |mismatch| Error::Mismatch { digest, mismatch };
        let node = NodeId(3);
        for error in [
            Error::NotFound(digest),
            mismatch(Mismatch::Hash {
                actual: Digest::EMPTY,
            }),
            mismatch(Mismatch::TooShort { got: 3 }),
            mismatch(Mismatch::TooLong),
            Error::Invalid("no".into()),
            Error::OutOfRange { digest, offset: 9 },
            Error::Exhausted("full".into()),
            Error::Corrupt(digest),
            Error::Fenced("fsync failed".into()),
            Error::StaleEpoch {
                theirs: Epoch(1),
                ours: Epoch(2),
            },
            Error::io("writing segment 3", io::Error::other("disk on fire")),
            Error::Internal("odd".into()),
            Error::Unsupported("of tomorrow".into()),
        ] {
            let back = error_of(node, &status_of(&error));
            assert_eq!(
                std::mem::discriminant(&back),
                std::mem::discriminant(&error)
            );
            assert_eq!(back.to_string(), error.to_string());
        }
        let none = Error::NoQuorum(QuorumError {
            doing: "write",
            needed: 2,
            got: 1,
            causes: vec![],
        });
        assert!(matches!(
            error_of(node, &status_of(&none)),
            Error::Internal(_)
        ));
    }

    #[test]
    fn a_batch_item_keeps_the_text_of_its_volumes_error() {
        let digest = Digest::of(b"blob");
        for error in [
            Error::Fenced("fsync failed".into()),
            Error::Exhausted("full".into()),
        ] {
            let text = error.to_string();
            let code = item_code::<()>(&Err(error));
            let back = item_error(NodeId(3), digest, code, text.clone());
            assert_eq!(back.to_string(), text);
        }
    }

    #[test]
    fn encoded_errors_stay_as_they_are() {
        let digest = Digest {
            hash: [0xab; 32],
            size: 5,
            ..Digest::EMPTY
        };
        let status = status_of(&Error::Corrupt(digest));
        let packed = [
            &[1, 1, 0, 0, 0, 0][..],
            &[0xab; 32],
            &[0, 0, 0, 0, 0, 0, 0, 5],
        ]
        .concat();
        let expected = [&[ERROR_VERSION][..], b"\x81\xa7Corrupt\xc4\x2e", &packed].concat();
        assert_eq!(status.details(), expected);
        let mut newer = expected;
        newer[0] += 1;
        let newer = Status::with_details(Code::DataLoss, "", newer.into());
        let error = error_of(NodeId(3), &newer);
        assert!(matches!(error, Error::Unreachable { .. }), "{error}");
    }

    #[test]
    fn what_a_transport_says_is_about_the_node() {
        for status in [
            Status::unavailable("connection refused"),
            Status::invalid_argument("message too large"),
            Status::with_details(Code::NotFound, "", vec![9, 9].into()),
            Status::with_details(Code::NotFound, "", vec![ERROR_VERSION, 200, 1].into()),
        ] {
            let error = error_of(NodeId(3), &status);
            assert!(matches!(error, Error::Unreachable { .. }), "{error}");
        }
    }
}
