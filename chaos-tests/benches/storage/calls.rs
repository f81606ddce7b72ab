//! gRPC calls that are encoded in advance, and whose responses are counted but not decoded.

use std::{
    ops::RangeInclusive,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use http_body_util::{BodyExt, Full};
use prost::Message;
use tonic::{body::Body, transport::Channel};
use tower::ServiceExt;
use weir_chaos_tests::{
    harness::runtime::single_threaded,
    workloads::load::{
        connection::{MESSAGE_BYTES, upload_name},
        content::Digest,
    },
};
use weir_proto::{
    bytestream::{ReadRequest, WriteRequest},
    reapi::{BatchUpdateBlobsRequest, FindMissingBlobsRequest, batch_update_blobs_request},
};

use super::server::Server;

/// Length of the prefix of a gRPC message, and so of an empty response.
const PREFIX_BYTES: u64 = 5;

#[derive(Clone)]
pub(super) struct Call {
    path: &'static str,
    body: Bytes,
    /// Length of a correct response.
    expected: RangeInclusive<u64>,
}

/// Result of a series of calls.
pub(super) struct Figure {
    pub(super) calls: f64,
    pub(super) seconds: f64,
    /// Of all nodes, with their background work.
    pub(super) cpu_seconds: f64,
}

impl Call {
    pub(super) fn write(digest: Digest, data: &Bytes) -> Self {
        let messages = (0..data.len()).step_by(MESSAGE_BYTES).map(|offset| {
            let end = data.len().min(offset + MESSAGE_BYTES);
            WriteRequest {
                resource_name: match offset {
                    0 => upload_name(digest, 0),
                    _ => String::new(),
                },
                write_offset: offset as i64,
                finish_write: end == data.len(),
                data: data.slice(offset..end),
            }
        });
        let path = "/google.bytestream.ByteStream/Write";
        Self::new(path, messages, PREFIX_BYTES..=u64::MAX)
    }

    pub(super) fn read(digest: Digest) -> Self {
        let request = ReadRequest {
            resource_name: format!("blobs/{digest}"),
            ..ReadRequest::default()
        };
        let path = "/google.bytestream.ByteStream/Read";
        Self::new(path, [request], digest.size..=u64::MAX)
    }

    /// The status of each blob is not checked: follow up with [`Self::find_present`].
    pub(super) fn batch_update(blobs: &[(Digest, Bytes)]) -> Self {
        let requests = blobs
            .iter()
            .map(|(digest, data)| batch_update_blobs_request::Request {
                digest: Some(digest.to_wire()),
                data: data.clone(),
                ..Default::default()
            });
        let request = BatchUpdateBlobsRequest {
            requests: requests.collect(),
            ..Default::default()
        };
        let path = "/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchUpdateBlobs";
        Self::new(path, [request], PREFIX_BYTES..=u64::MAX)
    }

    /// FindMissingBlobs; fails if a blob is missing.
    pub(super) fn find_present(digests: &[Digest]) -> Self {
        Self::find(digests, PREFIX_BYTES..=PREFIX_BYTES)
    }

    /// FindMissingBlobs; fails unless the response is long enough to list every blob.
    pub(super) fn find_absent(digests: &[Digest]) -> Self {
        Self::find(digests, 64 * digests.len() as u64..=u64::MAX)
    }

    fn find(digests: &[Digest], expected: RangeInclusive<u64>) -> Self {
        let request = FindMissingBlobsRequest {
            blob_digests: digests.iter().map(Digest::to_wire).collect(),
            ..Default::default()
        };
        let path = "/build.bazel.remote.execution.v2.ContentAddressableStorage/FindMissingBlobs";
        Self::new(path, [request], expected)
    }

    fn new(
        path: &'static str,
        messages: impl IntoIterator<Item = impl Message>,
        expected: RangeInclusive<u64>,
    ) -> Self {
        let mut body = Vec::new();
        for message in messages {
            let encoded = message.encode_to_vec();
            body.push(0);
            body.extend_from_slice(&(encoded.len() as u32).to_be_bytes());
            body.extend_from_slice(&encoded);
        }
        Self {
            path,
            body: body.into(),
            expected,
        }
    }

    async fn send(&self, channel: Channel) -> Result<()> {
        let request = http::Request::post(self.path)
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(Body::new(Full::new(self.body.clone())))?;
        let (head, mut body) = channel.oneshot(request).await?.into_parts();
        let (mut trailers, mut length) = (head.headers, 0);
        while let Some(frame) = body.frame().await {
            let frame = frame?;
            length += frame.data_ref().map_or(0, |data| data.len() as u64);
            if let Ok(last) = frame.into_trailers() {
                trailers = last;
            }
        }
        let is_ok = trailers.get("grpc-status").is_some_and(|code| code == "0");
        ensure!(
            is_ok && self.expected.contains(&length),
            "{}: {length} bytes, {trailers:?}",
            self.path
        );
        Ok(())
    }
}

/// Sends all of these calls to the first node.
pub(super) fn send_all(server: &Server, calls: &[Call], at_once: usize) -> Result<Figure> {
    send_for(server, calls.iter(), at_once, Duration::MAX)
}

/// Sends calls to the first node over one connection, until they are used up or the time is over.
pub(super) fn send_for<'a>(
    server: &Server,
    calls: impl Iterator<Item = &'a Call>,
    at_once: usize,
    time: Duration,
) -> Result<Figure> {
    let endpoint = server
        .fleet
        .endpoint(0)?
        .max_frame_size(1 << 20)
        .initial_stream_window_size(4 << 20)
        .initial_connection_window_size(64 << 20);
    // One thread, which leaves the other cores to the server.
    single_threaded()?.block_on(async {
        let channel = endpoint.connect().await?;
        // Nobody pays for what an earlier measurement has left unwritten.
        rustix::fs::sync();
        let (before, began) = (server.cpu_seconds()?, Instant::now());
        let calls = stream::iter(calls.take_while(|_| began.elapsed() < time));
        let sent = calls.map(|call| call.send(channel.clone()));
        let done: Vec<()> = sent.buffer_unordered(at_once).try_collect().await?;
        Ok(Figure {
            calls: done.len() as f64,
            seconds: began.elapsed().as_secs_f64(),
            cpu_seconds: server.cpu_seconds()? - before,
        })
    })
}
