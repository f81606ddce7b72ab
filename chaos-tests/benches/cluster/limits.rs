//! Limits of the machine: the disk for uploads, and a server that does nothing for reads.

use std::{fs::File, future::ready, io::Write, path::Path, time::Instant};

use anyhow::Result;
use bytes::{BufMut, Bytes};
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::{BodyExt, Full};
use prost::Message;
use tokio::runtime::Runtime;
use tonic::{Status, body::Body, transport::server::TcpIncoming};
use weir_proto::{
    bytestream::{ReadResponse, WriteResponse},
    reapi::{BatchReadBlobsResponse, batch_read_blobs_response},
};

use super::{
    calls::{Blob, MESSAGE_BYTES},
    servers::Server,
    workloads::{Call, MEASURED, Workload},
};

/// The rate that the machine allows for a workload, if there is a limit for it. Leaves a file in
/// `dir`: whoever came next would write faster to the memory and the blocks that it had.
pub(super) fn rate(workload: Workload, blobs: &[Blob], dir: &Path) -> Result<Option<f64>> {
    Ok(match workload.call {
        Call::Write | Call::BatchUpdate => Some(disk(workload, blobs, dir)?),
        Call::Read | Call::BatchRead | Call::FindMissing => {
            Some(workload.run(&null_server(blobs)?, blobs)?.rate)
        }
        Call::Push | Call::Fetch => None,
    })
}

/// Appends the blobs to a new file, with one sync for all calls that are under way at once.
fn disk(workload: Workload, blobs: &[Blob], dir: &Path) -> Result<f64> {
    let mut file = File::create(dir.join(&blobs[0].digest.hash))?;
    rustix::fs::sync();
    let (began, mut written) = (Instant::now(), 0);
    let groups = blobs.chunks(workload.blobs * workload.at_once);
    for group in groups.take_while(|_| began.elapsed() < MEASURED) {
        for blob in group {
            file.write_all(&blob.data)?;
        }
        file.sync_data()?;
        written += group.len();
    }
    Ok(workload.rate(written / workload.blobs, began.elapsed()))
}

/// A server that has these blobs, and whose answers are encoded beforehand.
fn null_server(blobs: &[Blob]) -> Result<Server> {
    let Blob { digest, data } = &blobs[0];
    let written = framed([WriteResponse {
        committed_size: digest.size_bytes,
    }]);
    let read = framed(data.chunks(MESSAGE_BYTES).map(|chunk| ReadResponse {
        data: data.slice_ref(chunk),
    }));
    let responses = blobs
        .iter()
        .map(|blob| batch_read_blobs_response::Response {
            digest: Some(blob.digest.clone()),
            data: blob.data.clone(),
            ..Default::default()
        });
    let batch = framed([BatchReadBlobsResponse {
        responses: responses.collect(),
    }]);
    let service = tower::service_fn(move |request: Request<Body>| {
        let answer = match request.uri().path().rsplit('/').next() {
            Some("Write") => written.clone(),
            Some("Read") => read.clone(),
            Some("BatchReadBlobs") => batch.clone(),
            _ => framed([()]),
        };
        async move {
            request.into_body().collect().await?;
            let mut ok = HeaderMap::new();
            ok.insert("grpc-status", HeaderValue::from(0));
            Ok::<_, Status>(Response::new(
                Full::new(answer).with_trailers(ready(Some(Ok(ok)))),
            ))
        }
    });
    let tasks = Runtime::new()?;
    let incoming = tasks.block_on(async { TcpIncoming::bind(([127, 0, 0, 1], 0).into()) })?;
    let address = incoming.local_addr()?;
    let server = tonic::transport::Server::builder();
    tasks.spawn(server.serve_with_incoming(service, incoming.with_nodelay(Some(true))));
    Server::in_process(address, tasks)
}

/// The body of a gRPC answer.
fn framed(messages: impl IntoIterator<Item = impl Message>) -> Bytes {
    let mut body = Vec::new();
    for message in messages {
        body.put_u8(0);
        body.put_u32(message.encoded_len() as u32);
        body.extend(message.encode_to_vec());
    }
    body.into()
}
