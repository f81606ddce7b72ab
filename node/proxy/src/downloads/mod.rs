//! The calls that read blobs.
//!
//! ```text
//!  BatchReadBlobs, Read ─► large ─► loads ─┬─► disk, after the server has confirmed the blob
//!  FetchBlob ─► read_ahead ──────────┘     └─► server
//! ```

mod credit;
mod large;
mod loads;
mod read_ahead;

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, future::join_all, stream};
use http::Response;
use http_body::Frame;
use http_body_util::{BodyExt, Limited, StreamBody};
use prost::Message;
use tonic::{Status, body::Body};
use weir_cache::compression::raw_frame;
use weir_core::{Digest, blob::STREAM_BUFFER_BYTES};
use weir_metadata::RefKind;
use weir_proto::{
    asset::{FetchBlobRequest, FetchBlobResponse},
    bytestream::{ReadRequest, ReadResponse},
    reapi::{
        BatchReadBlobsRequest, BatchReadBlobsResponse, batch_read_blobs_response,
        compressor::Value as Compressor,
    },
    rpc,
};
use weir_protocols::grpc::resource_name;
use weir_reapi::artifact::Format;

use self::{credit::Credit, loads::Loads, read_ahead::Hints};
use crate::{
    Proxy,
    compression::{compute, smallest_form},
    disk::Disk,
    instance::Instance,
    messages::{encode, holding, streamed_response, unary_response},
    payload::PREFIX_BYTES,
    routes::{Call, Handled},
};

/// Maximum size of the response to the lookup of a ref, which is gRPC's usual limit.
const MAX_LOOKUP_BYTES: usize = 4 << 20;

pub(crate) struct Downloads {
    disk: Disk,
    loads: Loads,
    credit: Credit,
    hints: Hints,
}

/// Reads the blobs of one instance. Cheap to clone.
#[derive(Clone)]
struct Reader {
    shared: Arc<Downloads>,
    instance: Arc<Instance>,
}

impl Downloads {
    pub(crate) fn new(disk: Disk) -> Arc<Self> {
        Arc::new(Self {
            disk,
            loads: Loads::default(),
            credit: Credit::default(),
            hints: Hints::default(),
        })
    }
}

impl Proxy {
    /// Serves a batch read if all of its blobs can be had.
    pub(crate) async fn read_batch(&self, request: BatchReadBlobsRequest) -> Handled {
        let instance = self
            .instances
            .of_request(&request.instance_name, request.digest_function);
        let reader = self.reader(instance.await?);
        let blobs = request
            .digests
            .iter()
            .map(|digest| reader.instance.digest(digest));
        let blobs = blobs.collect::<Option<Vec<_>>>()?;
        let bytes = blobs
            .iter()
            .map(|digest| digest.size)
            .fold(0, u64::saturating_add);
        if blobs.is_empty() || bytes > reader.instance.features.batch_bytes {
            return None;
        }
        let memory = self.reserve_transfer(bytes).await;
        let read = reader.read_all(&blobs).await?;
        let accepts_zstd = (request.acceptable_compressors).contains(&Compressor::Zstd.into());
        let encoded = if accepts_zstd {
            compute(|| Vec::from_iter(read.into_iter().map(smallest_form)))
                .await
                .ok()?
        } else {
            Vec::from_iter(read.into_iter().map(|bytes| (bytes, Compressor::Identity)))
        };
        let entry = |(digest, (data, compressor))| batch_read_blobs_response::Response {
            digest: Some(digest),
            data,
            compressor: i32::from(compressor),
            status: Some(rpc::Status::default()),
        };
        let responses = request
            .digests
            .into_iter()
            .zip(encoded)
            .map(entry)
            .collect();
        Some(holding(
            unary_response(&BatchReadBlobsResponse { responses }),
            memory,
        ))
    }

    /// Serves a ByteStream read up to the end of a blob.
    pub(crate) async fn read_stream(&self, request: ReadRequest) -> Handled {
        let name = resource_name::read(&request.resource_name).ok()?;
        let offset = u64::try_from(request.read_offset).ok();
        let offset =
            offset.filter(|offset| *offset < name.digest.size && request.read_limit == 0)?;
        let reader = self.reader(self.instances.get(name.scope.name(), name.function).await?);
        let blob = name.digest.within(reader.instance.space);
        let memory = self.reserve_transfer(blob.size).await;
        let mut buffers = reader.stream(blob, offset);
        let first = match buffers.try_next().await {
            Ok(first) => first,
            Err(status) => return Some(status.into_http()),
        };
        let message = move |part: &[u8], whole: &Bytes| {
            // Compressing for the loopback interface would only cost time.
            let data = if name.is_compressed {
                raw_frame(part)
            } else {
                whole.slice_ref(part)
            };
            Ok(encode(&ReadResponse { data }))
        };
        let messages = stream::iter(first.map(Ok))
            .chain(buffers)
            .map_ok(move |buffer| {
                let parts = buffer.chunks(STREAM_BUFFER_BYTES);
                stream::iter(Vec::from_iter(parts.map(|part| message(part, &buffer))))
            });
        Some(holding(streamed_response(messages.try_flatten()), memory))
    }

    /// Forwards the lookup of a ref, and prepares for the reads that follow a hit.
    pub(crate) async fn fetch_blob(&self, mut call: Call) -> Result<Response<Body>, Status> {
        let request = call.message::<FetchBlobRequest>().await?;
        let format = |request: &FetchBlobRequest| Format::of(RefKind::Blob, request.uris.first()?);
        let expected = request.as_ref().and_then(format).zip(request);
        let response = self.link.send(&call.head, call.payload).await?;
        let Some((format, request)) = expected.filter(|_| response.status().is_success()) else {
            return Ok(response);
        };
        let (head, body) = response.into_parts();
        let collected = Limited::new(body, MAX_LOOKUP_BYTES).collect().await;
        let collected = collected.map_err(Status::from_error)?;
        let trailers = collected.trailers().cloned();
        let bytes = collected.to_bytes();
        self.note_hit(&request, format, &bytes).await;
        // A miss has only headers, and must end with them.
        let body = trailers.map(|trailers| {
            let frames = [Frame::data(bytes), Frame::trailers(trailers)];
            Body::new(StreamBody::new(stream::iter(frames.map(Ok::<_, Status>))))
        });
        Ok(Response::from_parts(head, body.unwrap_or_default()))
    }

    async fn note_hit(
        &self,
        request: &FetchBlobRequest,
        format: Format,
        body: &[u8],
    ) -> Option<()> {
        let found = FetchBlobResponse::decode(body.get(PREFIX_BYTES..)?)
            .ok()?
            .blob_digest?;
        let instance = self
            .instances
            .of_request(&request.instance_name, request.digest_function);
        let reader = self.reader(instance.await?);
        let message = reader.instance.digest(&found)?;
        reader.expect_message(message, format).await;
        Some(())
    }

    fn reader(&self, instance: Arc<Instance>) -> Reader {
        let shared = Arc::clone(&self.downloads);
        Reader { shared, instance }
    }
}

impl Reader {
    /// Reads blobs of any size for a client. Returns `None` unless all of them can be had.
    async fn read_all(&self, blobs: &[Digest]) -> Option<Vec<Bytes>> {
        let (small, large): (Vec<_>, Vec<_>) =
            blobs.iter().partition(|digest| self.is_small(digest));
        let whole = |blob| self.stream(blob, 0).try_collect::<Vec<_>>();
        let large = join_all(large.into_iter().map(whole));
        let (small, large) = tokio::join!(self.read_small(&small), large);
        let mut small = small.into_iter();
        let mut large = large.into_iter();
        let next = |blob| {
            if self.is_small(blob) {
                small.next()?
            } else {
                Some(large.next()?.ok()?.concat().into())
            }
        };
        blobs.iter().map(next).collect()
    }

    /// Reads small blobs for a client.
    async fn read_small(&self, blobs: &[Digest]) -> Vec<Option<Bytes>> {
        let loads = self.demand(blobs).await;
        let read = self.finish(&loads).await;
        for (blob, bytes) in blobs.iter().zip(&read) {
            if let Some(bytes) = bytes {
                self.follow(*blob, bytes);
            }
        }
        read
    }
}
