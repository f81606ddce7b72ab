//! A client that makes the same calls over each protocol.

use std::{future::pending, sync::LazyLock, time::Duration};

use anyhow::{Result, bail, ensure};
use bytes::{Buf, Bytes};
use tokio::time::sleep;
use weir_chaos_tests::workloads::load::content::Digest;

use super::wire::Http;
use crate::common::{
    KIB, MIB,
    blob::Blob,
    client::{Address, Client as Grpc},
    requests::Request,
};

/// The declared size of a slow upload, and the bytes that it sends per second.
const SLOW_BYTES: usize = 64 * MIB;
const SLOW_RATE: usize = 16 * KIB;

/// The data of all slow uploads.
static ZEROS: LazyLock<Bytes> = LazyLock::new(|| vec![0; SLOW_BYTES].into());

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

pub(super) enum Client {
    Grpc(Grpc),
    Http(Protocol, Box<Http>),
}

impl Client {
    pub(super) async fn connect(address: &Address, protocol: Protocol) -> Result<Self> {
        Ok(match protocol {
            Protocol::Grpc => Self::Grpc(Grpc::connect(address).await?),
            _ => Self::Http(protocol, Box::new(Http::connect(address).await?)),
        })
    }

    /// Returns a client for a concurrent call. It shares the connection if the protocol allows
    /// that.
    pub(super) fn another(&self, address: &Address) -> impl Future<Output = Result<Self>> + use<> {
        let (address, shared) = match self {
            Self::Grpc(grpc) => (address.clone(), Ok(grpc.clone())),
            Self::Http(protocol, _) => (address.clone(), Err(*protocol)),
        };
        async move {
            match shared {
                Ok(grpc) => Ok(Self::Grpc(grpc)),
                Err(protocol) => Self::connect(&address, protocol).await,
            }
        }
    }

    /// Looks up a small blob with the cheapest call that the protocol has.
    pub(super) async fn look_up(&mut self, digest: Digest) -> Result<()> {
        let Self::Grpc(grpc) = self else {
            return self.download(digest).await;
        };
        grpc.call(&Request::find_missing(&[digest], 0)).await
    }

    pub(super) async fn upload(&mut self, blob: &Blob) -> Result<()> {
        match self {
            Self::Http(protocol, http) => http
                .exchange("PUT", &protocol.path(blob.digest), &blob.data)
                .await
                .map(drop),
            Self::Grpc(grpc) => grpc.call(&Request::write_in_parts(blob, MIB)).await,
        }
    }

    pub(super) async fn download(&mut self, digest: Digest) -> Result<()> {
        let length = match self {
            Self::Http(protocol, http) => http.exchange("GET", &protocol.path(digest), &[]).await?,
            Self::Grpc(grpc) => return grpc.call(&Request::read(digest)).await,
        };
        ensure!(
            length as u64 >= digest.size,
            "a download ended after {length} bytes"
        );
        Ok(())
    }

    /// Uploads slowly until the future is dropped. Calls `begun` once the first bytes are sent.
    pub(super) async fn trickle(self, begun: impl FnOnce()) -> Result<()> {
        let digest = Digest {
            size: SLOW_BYTES as u64,
            ..Blob::unique(32).digest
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
                let data = ZEROS.clone();
                let upload = Request::write_in_parts(&Blob { digest, data }, MIB);
                let (_response, mut stream) = grpc.begin(&upload).await?;
                begun();
                // The last message would finish the upload, so it is never sent.
                for message in upload.messages().take(SLOW_BYTES / MIB - 1) {
                    let (head, mut data) = message.into_inner();
                    stream.send_data(head.chain(Bytes::new()), false)?;
                    while !data.is_empty() {
                        stream.send_data(data.split_to(SLOW_RATE).chain(Bytes::new()), false)?;
                        sleep(second).await;
                    }
                }
            }
        }
        bail!("a slow upload has reached its end")
    }

    /// Starts a download, calls `begun` when the response headers arrive, and reads nothing more.
    pub(super) async fn stall(self, digest: Digest, begun: impl FnOnce()) -> Result<()> {
        match self {
            Self::Http(protocol, mut http) => {
                http.begin("GET", &protocol.path(digest), 0, &[]).await?;
                http.head().await?;
                begun();
                pending().await
            }
            Self::Grpc(grpc) => {
                let download = Request::read(digest);
                let (response, mut stream) = grpc.begin(&download).await?;
                for message in download.messages() {
                    stream.send_data(message, true)?;
                }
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

/// Uploads `blobs` new blobs in one call.
pub(super) async fn upload_batch(grpc: &Grpc, blobs: usize, length: usize) -> Result<()> {
    let blobs = Vec::from_iter((0..blobs).map(|_| Blob::unique(length)));
    grpc.call(&Request::batch_update(&blobs)).await
}
