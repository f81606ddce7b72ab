//! A gRPC client that uses a route as a build tool does, with TLS and a token. It never retries.

use std::{fs, time::Duration};

use anyhow::Result;
use bytes::Bytes;
use futures::{StreamExt, future::ready, stream};
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint};

use crate::{
    harness::routes::RoutedCluster,
    workloads::load::{
        connection::{Connection, messages, upload_name},
        content::Digest,
        verify,
    },
};

/// Total timeout for connecting, divided among the addresses of a host name.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(6);

/// Interval and timeout of pings, as in the printed configurations.
const KEEPALIVE: Duration = Duration::from_secs(10);

/// Pauses of an upload.
#[derive(Clone, Copy, Debug, Default)]
pub struct Pauses {
    pub after_first_message: Duration,
    /// Pause between the last message and the end of the stream.
    pub before_end: Duration,
}

#[derive(Clone)]
pub struct RoutedClient {
    pub connection: Connection,
}

impl RoutedClient {
    /// Returns a client that connects on first use. Must be called inside a runtime.
    pub fn new(cluster: &RoutedCluster) -> Result<RoutedClient> {
        RoutedClient::open(cluster, |endpoint| endpoint)
    }

    /// Like [`new`](Self::new), with pings that detect an unresponsive node. Unlike the pings of
    /// build tools, they can also time out during a slow download.
    pub(crate) fn with_keepalive(cluster: &RoutedCluster) -> Result<RoutedClient> {
        RoutedClient::open(cluster, |endpoint| {
            let endpoint = endpoint.http2_keep_alive_interval(KEEPALIVE);
            endpoint.keep_alive_timeout(KEEPALIVE)
        })
    }

    fn open(cluster: &RoutedCluster, configure: fn(Endpoint) -> Endpoint) -> Result<RoutedClient> {
        let ca = Certificate::from_pem(fs::read(&cluster.ca)?);
        let endpoint = Endpoint::from_shared(cluster.url.clone())?
            .tls_config(ClientTlsConfig::new().ca_certificate(ca))?
            .connect_timeout(CONNECT_TIMEOUT);
        let connection = Connection::over(configure(endpoint).connect_lazy());
        Ok(RoutedClient {
            connection: connection.with_token(&cluster.token)?,
        })
    }

    /// Uploads a non-empty blob with ByteStream.
    pub async fn write(&self, data: &Bytes, pauses: Pauses) -> Result<Digest> {
        let digest = Digest::of(data);
        let mut first = messages(&upload_name(digest, rand::random()), data.clone(), 0);
        let rest = first.split_off(1);
        let pause = |time| stream::once(tokio::time::sleep(time)).filter_map(|()| ready(None));
        let messages = stream::iter(first)
            .chain(pause(pauses.after_first_message))
            .chain(stream::iter(rest))
            .chain(pause(pauses.before_end));
        self.connection
            .write_messages(messages, digest.size)
            .await?;
        Ok(digest)
    }

    /// Downloads a blob with ByteStream, and verifies it.
    pub async fn read(&self, digest: Digest) -> Result<()> {
        Ok(verify::streamed(&self.connection, digest).await?)
    }
}
