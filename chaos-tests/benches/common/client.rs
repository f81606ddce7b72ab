//! A minimal gRPC client on `h2`.
//!
//! It shares the cores with the servers, so whatever it spends hides differences between them.
//! Unlike tonic, it neither encodes while it is timed nor copies streamed data.

use std::{net::SocketAddr, path::PathBuf, sync::Arc};

use anyhow::{Context, Result, bail, ensure};
use bytes::{Buf, Bytes, buf::Chain};
use h2::client::SendRequest;
use http::{HeaderMap, HeaderValue, Uri, header, uri::PathAndQuery};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::{
    TlsConnector,
    rustls::{
        ClientConfig, RootCertStore,
        crypto::aws_lc_rs,
        pki_types::{CertificateDer, ServerName, pem::PemObject},
    },
};

use super::requests::{Expected, Request, same};

/// Wide enough not to limit a download from 25 ms away.
const STREAM_WINDOW: u32 = 32 << 20;
const CONNECTION_WINDOW: u32 = 64 << 20;

/// Length of the prefix of a gRPC message: a compression flag and the message's length.
const PREFIX: usize = 5;

/// Where a server listens, and the CA of its certificate if it uses TLS.
#[derive(Clone)]
pub(super) struct Address {
    pub(super) socket: SocketAddr,
    pub(super) ca: Option<PathBuf>,
}

impl Address {
    pub(super) fn url(&self) -> String {
        let scheme = if self.ca.is_some() { "https" } else { "http" };
        format!("{scheme}://{}", self.socket)
    }
}

/// One connection.
pub(super) struct Client {
    sender: SendRequest<Chain<Bytes, Bytes>>,
    origin: Uri,
}

impl Client {
    pub(super) async fn connect(address: &Address) -> Result<Self> {
        let tcp = TcpStream::connect(address.socket).await?;
        tcp.set_nodelay(true)?;
        let Some(ca) = &address.ca else {
            return Self::handshake(address, tcp).await;
        };
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(ca)?)?;
        let mut config = ClientConfig::builder_with_provider(aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.alpn_protocols = vec![b"h2".to_vec()];
        let name = ServerName::from(address.socket.ip());
        let tls = TlsConnector::from(Arc::new(config)).connect(name, tcp);
        Self::handshake(address, tls.await?).await
    }

    async fn handshake(
        address: &Address,
        io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) -> Result<Self> {
        let (sender, connection) = h2::client::Builder::new()
            .initial_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .enable_push(false)
            .handshake(io)
            .await?;
        // A failure of the connection reaches its requests.
        tokio::spawn(connection);
        let origin = address.url().parse()?;
        Ok(Self { sender, origin })
    }

    /// Sends a request and checks the response.
    pub(super) async fn call(&self, request: &Request) -> Result<()> {
        let checked = async {
            if let Expected::Download { bytes } = request.expected {
                let mut download = Download::default();
                self.exchange(request, |data| download.count(data)).await?;
                ensure!(download.unread == 0, "the last message is truncated");
                same("bytes", download.bytes, bytes)
            } else {
                request.expected.check(self.response(request).await?)
            }
        };
        checked.await.context(request.path)
    }

    /// Sends a request and returns the only message of the response, unchecked.
    pub(super) async fn response(&self, request: &Request) -> Result<Bytes> {
        let mut parts = Vec::new();
        self.exchange(request, |data| parts.push(data)).await?;
        let mut body = match &parts[..] {
            [only] => only.clone(),
            several => several.concat().into(),
        };
        ensure!(body.len() >= PREFIX, "the response has no message");
        body.advance(PREFIX);
        Ok(body)
    }

    async fn exchange(&self, request: &Request, mut receive: impl FnMut(Bytes)) -> Result<()> {
        let mut uri = self.origin.clone().into_parts();
        uri.path_and_query = Some(PathAndQuery::from_static(request.path));
        let grpc = HeaderValue::from_static("application/grpc");
        let head = http::Request::post(Uri::from_parts(uri)?)
            .header(header::CONTENT_TYPE, grpc)
            .header(header::TE, HeaderValue::from_static("trailers"))
            .body(())?;
        let mut sender = self.sender.clone().ready().await?;
        let (response, mut stream) = sender.send_request(head, false)?;
        // This queues references; h2 sends them as the server's window permits.
        let mut messages = request.messages();
        while let Some(message) = messages.next() {
            stream.send_data(message, messages.len() == 0)?;
        }
        let (head, mut body) = response.await?.into_parts();
        while let Some(data) = body.data().await {
            let data = data?;
            body.flow_control().release_capacity(data.len())?;
            receive(data);
        }
        // A response without messages may have its status in the headers.
        check_status(&body.trailers().await?.unwrap_or(head.headers))
    }
}

fn check_status(trailers: &HeaderMap) -> Result<()> {
    match trailers.get("grpc-status") {
        Some(status) if status == "0" => Ok(()),
        _ => bail!("the request failed: {trailers:?}"),
    }
}

/// Counts the blob bytes in a stream of `ReadResponse` messages from their prefixes alone.
#[derive(Default)]
struct Download {
    prefix: Vec<u8>,
    /// Bytes of the current message that are still to come.
    unread: usize,
    bytes: usize,
}

impl Download {
    fn count(&mut self, mut data: Bytes) {
        while !data.is_empty() {
            if self.unread > 0 {
                let skipped = self.unread.min(data.len());
                data.advance(skipped);
                self.unread -= skipped;
                continue;
            }
            self.prefix.push(data.get_u8());
            if self.prefix.len() == PREFIX {
                self.unread = (&self.prefix[1..]).get_u32() as usize;
                self.prefix.clear();
                // The only field has a key of one byte, a length, and the data.
                let field = self.unread.saturating_sub(1);
                let mut sizes = (0..field).rev().take(PREFIX);
                let size = sizes.find(|size| size + prost::length_delimiter_len(*size) == field);
                self.bytes += size.unwrap_or(0);
            }
        }
    }
}
