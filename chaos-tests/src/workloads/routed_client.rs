//! A gRPC client that uses a route as a build tool does, with TLS and a token. It never retries.

use std::{fs, time::Duration};

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::{StreamExt, future::ready, stream};
use tonic::{
    Request,
    metadata::AsciiMetadataValue,
    transport::{Certificate, Channel, ClientTlsConfig, Endpoint},
};
use weir_proto::{
    asset::{
        FetchBlobRequest, PushBlobRequest, fetch_client::FetchClient, push_client::PushClient,
    },
    bytestream::{ReadRequest, WriteRequest, byte_stream_client::ByteStreamClient},
};

use crate::{
    harness::routes::RoutedCluster,
    workloads::load::{connection::upload_name, content::Digest},
};

const MESSAGE_BYTES: usize = 256 << 10;

/// Shared among the addresses of a name.
const CONNECT_LIMIT: Duration = Duration::from_secs(6);

/// Interval and timeout of pings, as in the printed configurations.
const KEEPALIVE: Duration = Duration::from_secs(10);

/// Pauses of an upload.
#[derive(Clone, Copy, Debug, Default)]
pub struct Pauses {
    pub after_first_message: Duration,
    /// Between the last message and the end of the stream.
    pub before_end: Duration,
}

#[derive(Clone)]
pub struct RoutedClient {
    channel: Channel,
    authorization: AsciiMetadataValue,
}

impl RoutedClient {
    /// Connects on first use. Call it inside a runtime.
    pub fn new(cluster: &RoutedCluster) -> Result<RoutedClient> {
        RoutedClient::open(cluster, |endpoint| endpoint)
    }

    /// Like [`new`](Self::new), and pings find a silent node. Unlike those of build tools, they
    /// also time out while a slow download arrives.
    pub fn with_keepalive(cluster: &RoutedCluster) -> Result<RoutedClient> {
        RoutedClient::open(cluster, |endpoint| {
            let endpoint = endpoint.http2_keep_alive_interval(KEEPALIVE);
            endpoint.keep_alive_timeout(KEEPALIVE)
        })
    }

    fn open(cluster: &RoutedCluster, configure: fn(Endpoint) -> Endpoint) -> Result<RoutedClient> {
        let ca = Certificate::from_pem(fs::read(&cluster.ca)?);
        let endpoint = Endpoint::from_shared(cluster.url.clone())?
            .tls_config(ClientTlsConfig::new().ca_certificate(ca))?
            .connect_timeout(CONNECT_LIMIT);
        Ok(RoutedClient {
            channel: configure(endpoint).connect_lazy(),
            authorization: format!("Bearer {}", cluster.token).parse()?,
        })
    }

    /// Uploads a blob, which is not empty, with ByteStream.
    pub async fn write(&self, data: &Bytes, pauses: Pauses) -> Result<Digest> {
        let digest = Digest::of(data);
        let name = upload_name(digest, rand::random());
        let starts = (0..data.len()).step_by(MESSAGE_BYTES);
        let messages = starts.map(|start| {
            let end = data.len().min(start + MESSAGE_BYTES);
            WriteRequest {
                resource_name: name.clone(),
                write_offset: start as i64,
                finish_write: end == data.len(),
                data: data.slice(start..end),
            }
        });
        let mut first: Vec<_> = messages.collect();
        let rest = first.split_off(1);
        let pause = |time| stream::once(tokio::time::sleep(time)).filter_map(|()| ready(None));
        let messages = stream::iter(first)
            .chain(pause(pauses.after_first_message))
            .chain(stream::iter(rest))
            .chain(pause(pauses.before_end));
        let mut client = ByteStreamClient::new(self.channel.clone());
        let response = client.write(self.request(messages)).await?;
        let committed = response.into_inner().committed_size;
        ensure!(
            committed == data.len() as i64,
            "{committed} bytes of {digest} are committed"
        );
        Ok(digest)
    }

    /// Downloads a blob with ByteStream, and verifies it.
    pub async fn read(&self, digest: Digest) -> Result<()> {
        let request = self.request(ReadRequest {
            resource_name: format!("blobs/{}/{}", digest.hex(), digest.size),
            ..ReadRequest::default()
        });
        let mut client = ByteStreamClient::new(self.channel.clone());
        let mut stream = client.read(request).await?.into_inner();
        let mut data = Vec::new();
        while let Some(message) = stream.message().await? {
            data.extend_from_slice(&message.data);
        }
        ensure!(Digest::of(&data) == digest, "wrong bytes for {digest}");
        Ok(())
    }

    /// Points a ref at a blob.
    pub async fn push(&self, uri: &str, digest: Digest) -> Result<()> {
        let request = self.request(PushBlobRequest {
            uris: vec![uri.to_owned()],
            blob_digest: Some(digest.to_wire()),
            ..PushBlobRequest::default()
        });
        let mut client = PushClient::new(self.channel.clone());
        client.push_blob(request).await?;
        Ok(())
    }

    /// Fails unless a ref points at this blob.
    pub async fn fetch(&self, uri: &str, digest: Digest) -> Result<()> {
        let request = self.request(FetchBlobRequest {
            uris: vec![uri.to_owned()],
            ..FetchBlobRequest::default()
        });
        let mut client = FetchClient::new(self.channel.clone());
        let response = client.fetch_blob(request).await?.into_inner();
        let is_found = response.blob_digest == Some(digest.to_wire());
        ensure!(is_found, "{uri} is not {digest}: {:?}", response.status);
        Ok(())
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let authorization = self.authorization.clone();
        request
            .metadata_mut()
            .insert("authorization", authorization);
        request
    }
}
