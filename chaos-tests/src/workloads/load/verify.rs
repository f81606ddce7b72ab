//! Verified reads: the bytes of a blob have to match its digest.

use std::ops::Range;

use bytes::Bytes;
use tonic::{Code, Status};

use super::{
    call_error::CallError,
    connection::{CallResult, Connection},
    content::Digest,
};

/// Blobs up to this size are read with BatchReadBlobs, and larger ones with ByteStream.
pub(crate) const SMALL_BYTES: u64 = 64 << 10;

/// Returns `true` if the error reports wrong bytes, as the checks in this module do.
#[must_use]
pub(crate) fn is_wrong_bytes(rejection: &CallError) -> bool {
    rejection.code == Code::DataLoss
}

/// Reads and verifies a whole blob. `is_wrong_bytes` recognizes a failed verification.
pub async fn whole(node: &Connection, digest: Digest) -> CallResult<Bytes> {
    let bytes = if digest.size <= SMALL_BYTES {
        let mut outcomes = node.batch_read(&[digest]).await?;
        match outcomes.pop() {
            Some(outcome) => outcome?,
            None => Bytes::new(),
        }
    } else {
        node.read(digest, 0, 0).await?.into()
    };
    check(node, digest, &bytes).map(|()| bytes)
}

/// Reads a whole blob with ByteStream, whatever its size, and checks it like `whole`.
pub async fn streamed(node: &Connection, digest: Digest) -> CallResult<()> {
    check(node, digest, &node.read(digest, 0, 0).await?)
}

/// Fetches a ref, and fails with DATA_LOSS if it points at another blob than `expected`.
pub(crate) async fn ref_target(node: &Connection, uri: &str, expected: Digest) -> CallResult<()> {
    let (_, found) = node.fetch_blob(&[uri.to_owned()]).await?;
    if found == expected {
        return Ok(());
    }
    Err(data_loss_error(format!(
        "the ref points to {found} instead of {expected}"
    )))
}

/// Fails unless the bytes match the digest.
pub fn check(node: &Connection, digest: Digest, bytes: &[u8]) -> CallResult<()> {
    if Digest::of(bytes) == digest {
        return Ok(());
    }
    let count = bytes.len();
    let number = node.number;
    Err(data_loss_error(format!(
        "node {number} sent {count} bytes that do not match {digest}"
    )))
}

/// Reads a range of a blob, and fails unless its bytes equal `expected`.
pub async fn part(
    node: &Connection,
    digest: Digest,
    range: Range<u64>,
    expected: &[u8],
) -> CallResult<()> {
    let limit = range.end - range.start;
    // A limit of 0 would read to the end of the blob.
    if limit == 0 {
        return Ok(());
    }
    let bytes = node.read(digest, range.start, limit).await?;
    if bytes != expected {
        let number = node.number;
        let count = bytes.len();
        return Err(data_loss_error(format!(
            "node {number} sent {count} bytes that do not match the range {range:?} of {digest}"
        )));
    }
    Ok(())
}

fn data_loss_error(text: String) -> CallError {
    CallError::from(&Status::data_loss(text))
}
