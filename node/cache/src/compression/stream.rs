//! The plain bytes of a blob that arrives in the messages of a gRPC stream.

use bytes::Bytes;
use futures::{
    Stream, StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use tokio::task::yield_now;
use tonic::Status;
use weir_core::{Digest, Error, blob::FRAME_BYTES, types::error::Mismatch};

use super::Decoder;
use crate::grpc_status::from_error;

/// Decompresses the data if it is compressed, and returns it in non-empty buffers. The stream fails
/// if its length differs from the blob's size. The hash is not checked.
pub fn decoded(
    data: impl Stream<Item = Result<Bytes, Status>> + Send + 'static,
    blob: Digest,
    is_compressed: bool,
) -> BoxStream<'static, Result<Bytes, Status>> {
    let plain = match is_compressed.then(|| Decoder::with_pieces(blob, FRAME_BYTES)) {
        None => with_length(data.boxed(), blob),
        Some(Ok(decoder)) => decompressed(data.boxed(), decoder),
        Some(Err(error)) => stream::iter([Err(from_error(&error))]).boxed(),
    };
    let plain = plain.try_filter(|buffer| std::future::ready(!buffer.is_empty()));
    plain.boxed()
}

type Buffers = BoxStream<'static, Result<Bytes, Status>>;

fn with_length(data: Buffers, digest: Digest) -> Buffers {
    let checked = stream::try_unfold((data, 0), move |(mut data, got)| async move {
        let mismatch = match data.try_next().await? {
            None if got == digest.size => return Ok(None),
            None => Mismatch::TooShort { got },
            Some(buffer) if got + buffer.len() as u64 > digest.size => Mismatch::TooLong,
            Some(buffer) => {
                let got = got + buffer.len() as u64;
                return Ok(Some((buffer, (data, got))));
            }
        };
        Err(from_error(&Error::Mismatch { digest, mismatch }))
    });
    checked.boxed()
}

fn decompressed(data: Buffers, decoder: Decoder) -> Buffers {
    let pieces = stream::try_unfold(Some((data, decoder, Bytes::new())), |state| async {
        let Some((mut data, mut decoder, mut input)) = state else {
            return Ok(None);
        };
        loop {
            if let Some(piece) = decoder
                .next(&mut input)
                .map_err(|error| from_error(&error))?
            {
                yield_now().await;
                return Ok(Some((piece, Some((data, decoder, input)))));
            }
            match data.try_next().await? {
                Some(more) => input = more,
                None => {
                    return Ok(Some((
                        decoder.finish().map_err(|error| from_error(&error))?,
                        None,
                    )));
                }
            }
        }
    });
    pieces.boxed()
}
