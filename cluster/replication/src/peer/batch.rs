//! Server-side handling of batches of small blobs: verifies received ones, and builds read
//! responses.

use bytes::Bytes;
use prost::Message;
use weir_core::{
    Digest, Error,
    blob::{Frame, Verified},
    blocking,
};
use weir_proto::cluster::{GetBatchResponse, get_batch_response::Item};

use super::codec::{error::item_code, frame::frames_message};

/// Maximum number of blob bytes in one message of the response to a batch read.
const RESPONSE_BYTES: usize = 4 << 20;
/// Batches larger than this are hashed on a blocking thread. Hashing them takes several hundred
/// microseconds, which would delay the other tasks on an async thread.
const HASH_INLINE_BYTES: u64 = 256 << 10;
/// Compressed batches larger than this are decompressed and hashed on a blocking thread.
const DECOMPRESS_INLINE_BYTES: u64 = 64 << 10;

/// Verifies the hashes of a received batch, and returns a result for each blob.
pub(super) async fn verify(
    digests: Vec<Digest>,
    data: Vec<Bytes>,
) -> Result<Vec<Result<Verified, Error>>, Error> {
    let bytes: u64 = data.iter().map(|bytes| bytes.len() as u64).sum();
    let hash = move || Verified::check_all(digests.into_iter().zip(data).map(Ok).collect());
    run(bytes <= HASH_INLINE_BYTES, hash).await
}

/// Decompresses a batch that was received as frames, and verifies its hashes. The caller must have
/// checked the sizes in the digests against a limit.
pub(super) async fn verify_frames(
    digests: Vec<Digest>,
    blobs: Vec<Vec<Frame>>,
) -> Result<Vec<Result<Verified, Error>>, Error> {
    let bytes: u64 = digests.iter().map(|digest| digest.size).sum();
    let blobs = Vec::from_iter(digests.into_iter().zip(blobs).map(Ok));
    let check = move || Verified::check_all_frames(&blobs);
    run(bytes <= DECOMPRESS_INLINE_BYTES, check).await
}

async fn run<T: Send + 'static>(
    is_short: bool,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Error> {
    if is_short {
        return Ok(work());
    }
    let done = blocking::compute(work).await;
    done.map_err(|error| Error::Internal(format!("hashing: {error}")))
}

/// Builds the batch read response item for an uncompressed blob.
pub(super) fn plain_item(data: Bytes) -> Item {
    Item {
        data,
        ..Item::default()
    }
}

/// Builds the batch read response item for a blob in its stored frames.
pub(super) fn frames_item(frames: Vec<Frame>) -> Item {
    Item {
        frames: Some(frames_message(frames)),
        ..Item::default()
    }
}

/// Splits the response to a batch read into messages of bounded size.
pub(super) fn messages_of<T>(
    blobs: Vec<Result<T, Error>>,
    item_of: fn(T) -> Item,
) -> Vec<GetBatchResponse> {
    let mut messages = Vec::new();
    let mut message = GetBatchResponse::default();
    let mut bytes = 0;
    for blob in blobs {
        let code = item_code(&blob);
        let failed = |error: Error| Item {
            code,
            message: error.to_string(),
            epoch: match error {
                Error::StaleEpoch { ours, .. } => ours.0,
                _ => 0,
            },
            ..Item::default()
        };
        let item = blob.map_or_else(failed, item_of);
        let len = item.encoded_len();
        if bytes + len > RESPONSE_BYTES && !message.items.is_empty() {
            messages.push(std::mem::take(&mut message));
            bytes = 0;
        }
        bytes += len;
        message.items.push(item);
    }
    messages.push(message);
    messages
}
