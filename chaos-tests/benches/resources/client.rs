//! The same calls on each protocol.

use std::{
    future::pending,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use tokio::time::sleep;
use weir_chaos_tests::{harness::random, workloads::load::content::Digest};
use weir_proto::{
    bytestream::{ReadRequest, WriteRequest, WriteResponse},
    reapi::{
        BatchUpdateBlobsRequest, BatchUpdateBlobsResponse, FindMissingBlobsRequest,
        FindMissingBlobsResponse, batch_update_blobs_request,
    },
};

use super::{
    KIB, MIB,
    wire::{Grpc, Http, Route, framed},
};

const WRITE: &str = "/google.bytestream.ByteStream/Write";
const READ: &str = "/google.bytestream.ByteStream/Read";
const FIND: &str = "/build.bazel.remote.execution.v2.ContentAddressableStorage/FindMissingBlobs";
const UPDATE: &str = "/build.bazel.remote.execution.v2.ContentAddressableStorage/BatchUpdateBlobs";

/// What a slow upload announces, and what it sends each second.
const SLOW_BYTES: usize = 64 * MIB;
const SLOW_RATE: usize = 16 * KIB;

static ZEROS: [u8; MIB] = [0; MIB];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    Grpc,
    Cas,
    Kv,
}

impl Protocol {
    pub(super) const ALL: [Self; 3] = [Self::Grpc, Self::Cas, Self::Kv];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Grpc => "gRPC",
            Self::Cas => "/cas",
            Self::Kv => "/kv",
        }
    }

    fn path(self, digest: Digest) -> String {
        let space = if self == Self::Kv { "/bench" } else { "" };
        format!("{}{space}/{}", self.name(), digest.hex())
    }
}

#[derive(Clone)]
pub(super) struct Blob {
    pub(super) digest: Digest,
    pub(super) data: Bytes,
}

impl Blob {
    /// Incompressible, and unlike every other.
    pub(super) fn new(length: usize) -> Self {
        static SEED: AtomicU64 = AtomicU64::new(0);
        let data = Bytes::from(random::bytes(SEED.fetch_add(1, Relaxed), length));
        Self {
            digest: Digest::of(&data),
            data,
        }
    }
}

pub(super) enum Client {
    Grpc(Grpc),
    Http(Protocol, Box<Http>),
}

impl Client {
    pub(super) async fn connect(route: &Route, protocol: Protocol) -> Result<Self> {
        Ok(match protocol {
            Protocol::Grpc => Self::Grpc(Grpc::connect(route).await?),
            _ => Self::Http(protocol, Box::new(Http::connect(route).await?)),
        })
    }

    /// A client for another call at the same time: on the same connection, if that can carry it.
    pub(super) fn another(&self, route: &Route) -> impl Future<Output = Result<Self>> + use<> {
        let (route, shared) = match self {
            Self::Grpc(grpc) => (route.clone(), Ok(grpc.clone())),
            Self::Http(protocol, _) => (route.clone(), Err(*protocol)),
        };
        async move {
            match shared {
                Ok(grpc) => Ok(Self::Grpc(grpc)),
                Err(protocol) => Self::connect(&route, protocol).await,
            }
        }
    }

    /// The cheapest call that finds a small blob.
    pub(super) async fn look_up(&mut self, digest: Digest) -> Result<()> {
        let Self::Grpc(grpc) = self else {
            return self.download(digest).await;
        };
        let blob_digests = vec![digest.to_wire()];
        let request = FindMissingBlobsRequest {
            blob_digests,
            ..Default::default()
        };
        let found: FindMissingBlobsResponse = grpc.call(FIND, framed(&request)).await?;
        ensure!(found.missing_blob_digests.is_empty(), "a blob is missing");
        Ok(())
    }

    pub(super) async fn upload(&mut self, Blob { digest, data }: &Blob) -> Result<()> {
        match self {
            Self::Http(protocol, http) => http
                .exchange("PUT", &protocol.path(*digest), data)
                .await
                .map(drop),
            Self::Grpc(grpc) => {
                let messages = (0..data.len())
                    .step_by(MIB)
                    .map(|at| write_request(*digest, at, data.slice(at..data.len().min(at + MIB))));
                let request = Vec::from_iter(messages).concat().into();
                let written: WriteResponse = grpc.call(WRITE, request).await?;
                ensure!(written.committed_size == data.len() as i64, "{written:?}");
                Ok(())
            }
        }
    }

    pub(super) async fn download(&mut self, digest: Digest) -> Result<()> {
        let mut length = 0;
        match self {
            Self::Http(protocol, http) => {
                length = http.exchange("GET", &protocol.path(digest), &[]).await?
            }
            Self::Grpc(grpc) => {
                grpc.exchange(READ, read_request(digest), |data| length += data.len())
                    .await?
            }
        }
        ensure!(
            length as u64 >= digest.size,
            "a download ended after {length} bytes"
        );
        Ok(())
    }

    /// Uploads slowly until it is dropped; calls `begun` once the first bytes are sent.
    pub(super) async fn trickle(self, begun: impl FnOnce()) -> Result<()> {
        let digest = Digest {
            size: SLOW_BYTES as u64,
            ..Blob::new(32).digest
        };
        let second = Duration::from_secs(1);
        match self {
            Self::Http(protocol, mut http) => {
                http.begin("PUT", &protocol.path(digest), SLOW_BYTES, &[])
                    .await?;
                begun();
                for _ in (SLOW_RATE..SLOW_BYTES).step_by(SLOW_RATE) {
                    http.send(&ZEROS[..SLOW_RATE]).await?;
                    sleep(second).await;
                }
            }
            Self::Grpc(grpc) => {
                let (_response, mut stream) = grpc.begin(WRITE).await?;
                begun();
                for at in (0..SLOW_BYTES - MIB).step_by(MIB) {
                    let message = write_request(digest, at, Bytes::from_static(&ZEROS));
                    // Only its head takes memory here.
                    let head = Bytes::copy_from_slice(&message[..message.len() - MIB]);
                    drop(message);
                    stream.send_data(head, false)?;
                    for _ in 0..MIB / SLOW_RATE {
                        stream.send_data(Bytes::from_static(&ZEROS[..SLOW_RATE]), false)?;
                        sleep(second).await;
                    }
                }
            }
        }
        bail!("a slow upload has reached its end")
    }

    /// Begins a download, calls `begun` at the head of its response, and reads no more.
    pub(super) async fn stall(self, digest: Digest, begun: impl FnOnce()) -> Result<()> {
        match self {
            Self::Http(protocol, mut http) => {
                http.begin("GET", &protocol.path(digest), 0, &[]).await?;
                http.head().await?;
                begun();
                pending().await
            }
            Self::Grpc(grpc) => {
                let (response, mut stream) = grpc.begin(READ).await?;
                stream.send_data(read_request(digest), true)?;
                let response = response.await?;
                ensure!(
                    !response.headers().contains_key("grpc-status"),
                    "{response:?}"
                );
                begun();
                pending().await
            }
        }
    }
}

/// Uploads so many new blobs in one call.
pub(super) async fn upload_batch(grpc: &Grpc, blobs: usize, length: usize) -> Result<()> {
    let blob = |_| {
        let Blob { digest, data } = Blob::new(length);
        batch_update_blobs_request::Request {
            digest: Some(digest.to_wire()),
            data,
            ..Default::default()
        }
    };
    let requests = (0..blobs).map(blob).collect();
    let request = framed(&BatchUpdateBlobsRequest {
        requests,
        ..Default::default()
    });
    let updated: BatchUpdateBlobsResponse = grpc.call(UPDATE, request).await?;
    let mut statuses = updated.responses.into_iter().filter_map(|it| it.status);
    let failure = statuses.find(|it| it.code != 0);
    ensure!(failure.is_none(), "{failure:?}");
    Ok(())
}

fn resource_name(digest: Digest) -> String {
    format!("blobs/{}/{}", digest.hex(), digest.size)
}

fn read_request(digest: Digest) -> Bytes {
    framed(&ReadRequest {
        resource_name: resource_name(digest),
        ..Default::default()
    })
}

fn write_request(digest: Digest, offset: usize, data: Bytes) -> Bytes {
    framed(&WriteRequest {
        resource_name: format!("uploads/{:.16}/{}", digest.hex(), resource_name(digest)),
        write_offset: offset as i64,
        finish_write: (offset + data.len()) as u64 == digest.size,
        data,
    })
}
