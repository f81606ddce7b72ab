//! The calls that are measured, each with a check of its answer.
//!
//! Those of `weir_chaos_tests::workloads::load` keep and compare what they read, on the cores of the server.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::stream;
use tokio::runtime::Builder;
use tonic::transport::{Channel, Endpoint};
use weir_chaos_tests::workloads::load::content::Digest;
use weir_proto::{
    asset::{
        FetchBlobRequest, PushBlobRequest, fetch_client::FetchClient, push_client::PushClient,
    },
    bytestream::{ReadRequest, WriteRequest, byte_stream_client::ByteStreamClient},
    reapi::{
        self, BatchReadBlobsRequest, BatchUpdateBlobsRequest, FindMissingBlobsRequest,
        batch_update_blobs_request::Request as Update,
        content_addressable_storage_client::ContentAddressableStorageClient as CasClient,
    },
};

/// Bytes of a blob in one message of a stream.
pub(super) const MESSAGE_BYTES: usize = 256 << 10;

#[derive(Clone)]
pub(super) struct Blob {
    pub(super) digest: reapi::Digest,
    pub(super) data: Bytes,
}

impl Blob {
    /// Random content that no other call has made.
    pub(super) fn unique(len: usize) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        let mut state = NEXT
            .fetch_add(1, Relaxed)
            .wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut bytes = vec![0; len];
        for word in bytes.chunks_exact_mut(8) {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            word.copy_from_slice(&state.to_le_bytes());
        }
        Self {
            digest: Digest::of(&bytes).to_wire(),
            data: bytes.into(),
        }
    }

    fn name(&self) -> String {
        format!("blobs/{}/{}", self.digest.hash, self.digest.size_bytes)
    }
}

/// One connection to a server.
pub(super) struct Client(Channel);

impl Client {
    pub(super) async fn connect(server: &Endpoint) -> Result<Self> {
        let server = server
            .clone()
            .tcp_nodelay(true)
            .max_frame_size(1 << 20)
            .initial_stream_window_size(4 << 20)
            .initial_connection_window_size(64 << 20);
        Ok(Self(server.connect().await?))
    }

    pub(super) async fn write(&self, blob: Blob) -> Result<()> {
        // buildbox-casd wants a UUID here.
        let name = format!(
            "uploads/00000000-0000-4000-8000-{:.12}/{}",
            blob.digest.hash,
            blob.name()
        );
        let len = blob.data.len();
        let messages = (0..len).step_by(MESSAGE_BYTES).map(move |offset| {
            let end = (offset + MESSAGE_BYTES).min(len);
            WriteRequest {
                resource_name: name.clone(),
                write_offset: offset as i64,
                finish_write: end == len,
                data: blob.data.slice(offset..end),
            }
        });
        let mut client = ByteStreamClient::new(self.0.clone());
        let answer = client.write(stream::iter(messages)).await?;
        ensure!(answer.into_inner().committed_size == len as i64);
        Ok(())
    }

    pub(super) async fn read(&self, blob: &Blob) -> Result<()> {
        let request = ReadRequest {
            resource_name: blob.name(),
            ..ReadRequest::default()
        };
        let mut client = ByteStreamClient::new(self.0.clone());
        let mut answers = client.read(request).await?.into_inner();
        let mut total = 0;
        while let Some(answer) = answers.message().await? {
            total += answer.data.len();
        }
        ensure!(total == blob.data.len());
        Ok(())
    }

    pub(super) async fn batch_update(&self, blobs: &[Blob]) -> Result<()> {
        let requests = blobs.iter().cloned().map(|Blob { digest, data }| Update {
            digest: Some(digest),
            data,
            ..Update::default()
        });
        let request = BatchUpdateBlobsRequest {
            requests: requests.collect(),
            ..BatchUpdateBlobsRequest::default()
        };
        let answer = self.cas().batch_update_blobs(request).await?.into_inner();
        let mut statuses = answer.responses.into_iter().flat_map(|blob| blob.status);
        ensure!(statuses.all(|status| status.code == 0));
        Ok(())
    }

    pub(super) async fn batch_read(&self, blobs: &[Blob]) -> Result<()> {
        let request = BatchReadBlobsRequest {
            digests: digests(blobs),
            ..BatchReadBlobsRequest::default()
        };
        let answer = self.cas().batch_read_blobs(request).await?.into_inner();
        let lengths = answer.responses.iter().map(|blob| blob.data.len());
        ensure!(lengths.eq(blobs.iter().map(|blob| blob.data.len())));
        Ok(())
    }

    /// Asks for blobs that are present.
    pub(super) async fn find_missing(&self, blobs: &[Blob]) -> Result<()> {
        let request = FindMissingBlobsRequest {
            blob_digests: digests(blobs),
            ..FindMissingBlobsRequest::default()
        };
        let answer = self.cas().find_missing_blobs(request).await?.into_inner();
        ensure!(answer.missing_blob_digests.is_empty());
        Ok(())
    }

    pub(super) async fn push(&self, number: usize, blob: &Blob) -> Result<()> {
        let request = PushBlobRequest {
            uris: uris(number),
            blob_digest: Some(blob.digest.clone()),
            ..PushBlobRequest::default()
        };
        PushClient::new(self.0.clone()).push_blob(request).await?;
        Ok(())
    }

    pub(super) async fn fetch(&self, number: usize) -> Result<()> {
        let request = FetchBlobRequest {
            uris: uris(number),
            ..FetchBlobRequest::default()
        };
        let answer = FetchClient::new(self.0.clone()).fetch_blob(request).await?;
        ensure!(answer.into_inner().blob_digest.is_some());
        Ok(())
    }

    fn cas(&self) -> CasClient<Channel> {
        CasClient::new(self.0.clone())
    }
}

/// Runs a client on the calling thread, which leaves the other cores to the server.
pub(super) fn on_one_thread<T>(client: impl Future<Output = Result<T>>) -> Result<T> {
    Builder::new_current_thread()
        .enable_all()
        .build()?
        .block_on(client)
}

fn digests(blobs: &[Blob]) -> Vec<reapi::Digest> {
    blobs.iter().map(|blob| blob.digest.clone()).collect()
}

fn uris(number: usize) -> Vec<String> {
    vec![format!("urn:bench:{number}")]
}
