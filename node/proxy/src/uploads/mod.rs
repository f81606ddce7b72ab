//! The calls that write blobs. They are sent compressed, and large blobs as chunks. The response is
//! always the server's.

mod chunked;

use std::sync::{
    Arc,
    atomic::{AtomicI64, Ordering::Relaxed},
};

use bytes::Bytes;
use futures::{FutureExt, Stream, StreamExt, TryStreamExt, stream, stream::BoxStream};
use http::{HeaderMap, HeaderName};
use tonic::{Code, Status, Streaming, codec::Codec};
use weir_cache::compression::{compress_piece, decoded};
use weir_core::{
    Digest,
    blob::{MIN_COMPRESSED_BYTES, STREAM_BUFFER_BYTES},
};
use weir_proto::{
    bytestream::{WriteRequest, WriteResponse},
    codec::ReservingCodec,
    reapi::{BatchUpdateBlobsRequest, compressor::Value as Compressor},
};
use weir_protocols::grpc::resource_name;
use weir_reapi::client::Client;

use crate::{
    Proxy,
    compression::{compute, smallest_form},
    messages::{encode, unary_response},
    payload::MAX_BUFFERED_BYTES,
    routes::{Call, Handled},
};

/// The header in which a client names its build, which the server records.
const BUILD_KEY: &str = "build.bazel.remote.execution.v2.requestmetadata-bin";

/// Number of buffers of one upload that are compressed at once.
const MAX_CONCURRENT_BUFFERS: usize = 2;

impl Proxy {
    /// Compresses the blobs of a batch update, if the server accepts that.
    pub(crate) async fn compress_batch(&self, call: &mut Call) -> Result<(), Status> {
        let Some(mut batch) = call.message::<BatchUpdateBlobsRequest>().await? else {
            return Ok(());
        };
        let instance = self
            .instances
            .of_request(&batch.instance_name, batch.digest_function);
        if instance
            .await
            .is_some_and(|instance| instance.features.has_zstd_batch_updates)
        {
            let compressed = compute(move || {
                for blob in batch
                    .requests
                    .iter_mut()
                    .filter(|request| request.compressor == 0)
                {
                    let (data, compressor) = smallest_form(blob.data.clone());
                    (blob.data, blob.compressor) = (data, compressor.into());
                }
                encode(&batch)
            });
            call.payload = compressed.await?.into();
            call.head.headers.remove(http::header::CONTENT_LENGTH);
        }
        Ok(())
    }

    /// Serves a ByteStream write, if the server offers a cheaper way to upload its blob.
    pub(crate) async fn write_stream(&self, call: &mut Call) -> Result<Handled, Status> {
        let first = call.message::<WriteRequest>().await?;
        let first = first.filter(|request| request.write_offset == 0);
        let Some(name) =
            first.and_then(|request| resource_name::upload(&request.resource_name).ok())
        else {
            return Ok(None);
        };
        call.memory = Some(self.reserve_transfer(name.digest.size).await);
        let Some(instance) = self.instances.get(name.scope.name(), name.function).await else {
            return Ok(None);
        };
        let blob = name.digest.within(instance.space);
        let features = &instance.features;
        let is_chunked = features.has_splice && chunked::SIZES.contains(&blob.size);
        let may_compress = features.has_zstd && blob.size >= MIN_COMPRESSED_BYTES as u64;
        if blob.size > features.max_blob_bytes
            || !(is_chunked || (may_compress && !name.is_compressed))
        {
            return Ok(None);
        }

        let build = call.head.headers.get(BUILD_KEY).cloned();
        let build =
            HeaderMap::from_iter(build.map(|value| (HeaderName::from_static(BUILD_KEY), value)));
        let mut client = self.link.client(name.scope.name(), build);
        client.function = name.function;

        let decoder = ReservingCodec::<WriteResponse, WriteRequest>::default().decoder();
        let body = call.payload.take_body();
        let messages = Streaming::new_request(decoder, body, None, Some(4 * MAX_BUFFERED_BYTES));
        let received = Arc::<AtomicI64>::default();
        let buffers = decoded(
            data_of(messages, Arc::clone(&received)),
            blob,
            name.is_compressed,
        );
        let written = if is_chunked {
            chunked::upload(&client, &instance, blob, buffers).await
        } else {
            upload_compressed(&client, blob, buffers).await
        };
        match written {
            // The client's next attempt will find out what the server offers now.
            Err(status) if status.code() == Code::Unimplemented => {
                instance.forget();
                return Err(Status::unavailable(status.message()));
            }
            written => written?,
        }
        let committed_size = if name.is_compressed {
            received.load(Relaxed)
        } else {
            blob.size as i64
        };
        Ok(Some(unary_response(&WriteResponse { committed_size })))
    }
}

/// Returns the data of an upload's messages, and counts it in `received`. The stream fails unless
/// the messages follow each other and the last one finishes the write.
fn data_of(
    messages: Streaming<WriteRequest>,
    received: Arc<AtomicI64>,
) -> impl Stream<Item = Result<Bytes, Status>> {
    stream::try_unfold(Some(messages), move |messages| {
        let received = Arc::clone(&received);
        async move {
            let Some(mut messages) = messages else {
                return Ok(None);
            };
            let unfinished = || Status::invalid_argument("upload ended without finish_write");
            let message = messages.message().await?.ok_or_else(unfinished)?;
            let expected = received.fetch_add(message.data.len() as i64, Relaxed);
            if message.write_offset != expected {
                let offset = message.write_offset;
                let text = format!("write_offset is {offset}, expected {expected}");
                return Err(Status::invalid_argument(text));
            }
            Ok(Some((
                message.data,
                (!message.finish_write).then_some(messages),
            )))
        }
    })
}

/// Uploads a blob as one compressed stream. If the client's stream fails, this one ends without
/// finishing the write, which the server rejects.
async fn upload_compressed(
    client: &Client,
    blob: Digest,
    buffers: BoxStream<'static, Result<Bytes, Status>>,
) -> Result<(), Status> {
    let pieces = buffers.map_ok(|buffer| {
        let pieces = buffer.chunks(STREAM_BUFFER_BYTES);
        stream::iter(Vec::from_iter(
            pieces.map(|pieces| Ok(buffer.slice_ref(pieces))),
        ))
    });
    let compress = |piece: Bytes| compute(move || (piece.len() as u64, compress_piece(&piece)));
    let pieces = pieces
        .try_flatten()
        .map_ok(compress)
        .try_buffered(MAX_CONCURRENT_BUFFERS);
    let mut name = client.encoded_upload_name(blob, Compressor::Zstd);
    let messages = pieces.scan((0, 0), move |(plain_bytes, offset), piece| {
        std::future::ready(piece.ok().map(|(length, data): (u64, Bytes)| {
            let write_offset = *offset;
            (*plain_bytes, *offset) = (*plain_bytes + length, *offset + data.len() as i64);
            WriteRequest {
                resource_name: std::mem::take(&mut name),
                write_offset,
                finish_write: *plain_bytes == blob.size,
                data,
            }
        }))
    });
    client.write(messages).boxed().await
}
