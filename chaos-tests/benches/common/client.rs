//! A minimal gRPC client on `h2`.
//!
//! The client shares the cores with the servers, so its CPU time hides differences between them.
//! Unlike tonic, it neither encodes while it is timed nor copies streamed data.

use std::{
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, Result, bail, ensure};
use bytes::{Buf, Bytes, buf::Chain};
use h2::{
    SendStream,
    client::{ResponseFuture, SendRequest},
};
use http::{HeaderMap, HeaderValue, Uri, header, uri::PathAndQuery};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpSocket, TcpStream},
};
use tokio_rustls::{
    TlsConnector,
    client::TlsStream,
    rustls::{
        ClientConfig, RootCertStore,
        crypto::aws_lc_rs,
        pki_types::{CertificateDer, pem::PemObject},
    },
};

use super::requests::{Expected, Request, same};

/// Flow-control windows that are large enough not to limit a download from 25 ms away.
const STREAM_WINDOW: u32 = 32 << 20;
const CONNECTION_WINDOW: u32 = 64 << 20;

/// Length of the prefix of a gRPC message: a compression flag and the message's length.
const PREFIX: usize = 5;

/// The server to connect to, and how.
#[derive(Clone)]
pub(crate) struct Address {
    pub(crate) socket: SocketAddr,
    /// The CA of the server's certificate, if it uses TLS.
    pub(crate) ca: Option<PathBuf>,
    /// The local address to connect from, by which a node distinguishes anonymous callers.
    pub(crate) source: Option<IpAddr>,
    /// Maximum number of bytes of a response that arrive before the client reads them. A small
    /// window lets a client stall a download.
    pub(crate) window: Option<u32>,
    tls: Option<ClientConfig>,
}

impl Address {
    pub(crate) fn new(socket: SocketAddr, ca: Option<PathBuf>) -> Result<Self> {
        let tls = ca.as_deref().map(tls_config).transpose()?;
        Ok(Self {
            socket,
            ca,
            source: None,
            window: None,
            tls,
        })
    }

    /// Returns the same server behind another socket, such as that of a proxy.
    pub(crate) fn via(&self, socket: SocketAddr) -> Self {
        Self {
            socket,
            ..self.clone()
        }
    }

    pub(crate) fn url(&self) -> String {
        let scheme = if self.ca.is_some() { "https" } else { "http" };
        format!("{scheme}://{}", self.socket)
    }

    /// Opens a TLS connection that negotiates this application protocol.
    pub(crate) async fn connect_tls(&self, protocol: &str) -> Result<TlsStream<TcpStream>> {
        let mut config = self.tls.clone().context("the server does not use TLS")?;
        config.alpn_protocols = vec![protocol.into()];
        let name = self.socket.ip().into();
        let tcp = self.connect_tcp().await?;
        Ok(TlsConnector::from(Arc::new(config))
            .connect(name, tcp)
            .await?)
    }

    async fn connect_tcp(&self) -> Result<TcpStream> {
        let socket = TcpSocket::new_v4()?;
        if let Some(source) = self.source {
            socket.bind((source, 0).into())?;
        }
        if let Some(window) = self.window {
            socket.set_recv_buffer_size(window)?;
        }
        let tcp = socket.connect(self.socket).await?;
        tcp.set_nodelay(true)?;
        Ok(tcp)
    }
}

fn tls_config(ca: &Path) -> Result<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(ca)?)?;
    Ok(
        ClientConfig::builder_with_provider(aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth(),
    )
}

/// One HTTP/2 connection, which clones share.
#[derive(Clone)]
pub(crate) struct Client {
    sender: SendRequest<Chain<Bytes, Bytes>>,
    origin: Uri,
}

impl Client {
    pub(crate) async fn connect(address: &Address) -> Result<Self> {
        match address.tls {
            Some(_) => Self::handshake(address, address.connect_tls("h2").await?).await,
            None => Self::handshake(address, address.connect_tcp().await?).await,
        }
    }

    async fn handshake(
        address: &Address,
        io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) -> Result<Self> {
        let (sender, connection) = h2::client::Builder::new()
            .initial_window_size(address.window.unwrap_or(STREAM_WINDOW))
            .initial_connection_window_size(CONNECTION_WINDOW)
            .enable_push(false)
            .handshake(io)
            .await?;
        // If the connection fails, its requests report the error.
        tokio::spawn(connection);
        let origin = address.url().parse()?;
        Ok(Self { sender, origin })
    }

    /// Sends a request and checks the response.
    pub(crate) async fn call(&self, request: &Request) -> Result<()> {
        let checked = async {
            if let Expected::Download { bytes } = request.expected {
                let mut download = Download::default();
                self.exchange(request, |data| download.count(data)).await?;
                ensure!(download.unread == 0, "the last message is truncated");
                same("bytes", download.bytes, bytes)
            } else if let Expected::Missed = request.expected {
                self.exchange(request, drop).await
            } else {
                request.expected.check(self.response(request).await?)
            }
        };
        checked.await.context(request.path)
    }

    /// Sends a request and returns the only message of the response, unchecked.
    pub(crate) async fn response(&self, request: &Request) -> Result<Bytes> {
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

    /// Sends only the headers of a request. The caller decides when to send and read the rest.
    pub(crate) async fn begin(
        &self,
        request: &Request,
    ) -> Result<(ResponseFuture, SendStream<Chain<Bytes, Bytes>>)> {
        let mut uri = self.origin.clone().into_parts();
        uri.path_and_query = Some(PathAndQuery::from_static(request.path));
        let grpc = HeaderValue::from_static("application/grpc");
        let head = http::Request::post(Uri::from_parts(uri)?)
            .header(header::CONTENT_TYPE, grpc)
            .header(header::TE, HeaderValue::from_static("trailers"))
            .body(())?;
        let mut sender = self.sender.clone().ready().await?;
        Ok(sender.send_request(head, false)?)
    }

    async fn exchange(&self, request: &Request, mut receive: impl FnMut(Bytes)) -> Result<()> {
        let (response, mut stream) = self.begin(request).await?;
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
        let trailers = body.trailers().await?.unwrap_or(head.headers);
        check_status(&trailers, request.expected)
    }
}

fn check_status(trailers: &HeaderMap, expected: Expected) -> Result<()> {
    let code = match expected {
        // This is NOT_FOUND.
        Expected::Missed => "5",
        _ => "0",
    };
    match trailers.get("grpc-status") {
        Some(status) if status == code => Ok(()),
        _ => bail!("expected status {code}: {trailers:?}"),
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
