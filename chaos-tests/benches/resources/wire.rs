//! Connections on which the benchmark decides when each byte is sent and read.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    sync::Arc,
};

use anyhow::{Context, Result, ensure};
use bytes::{Buf, BufMut, Bytes};
use h2::{
    SendStream,
    client::{ResponseFuture, SendRequest},
};
use prost::Message;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufStream},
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

use super::KIB;

/// Bytes of a response that arrive without being read.
const WINDOW: u32 = 256 * KIB as u32;

/// Length of the prefix of a gRPC message: a compression flag and the message's length.
const PREFIX: usize = 5;

/// The way from one address on loopback to a node.
#[derive(Clone)]
pub(super) struct Route {
    from: Ipv4Addr,
    to: SocketAddr,
    tls: ClientConfig,
}

impl Route {
    pub(super) fn new(to: SocketAddr, ca: &Path) -> Result<Self> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(ca)?)?;
        let tls = ClientConfig::builder_with_provider(aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Self {
            from: Ipv4Addr::LOCALHOST,
            to,
            tls,
        })
    }

    pub(super) fn from(&self, from: Ipv4Addr) -> Self {
        Self {
            from,
            ..self.clone()
        }
    }

    async fn connect(&self, protocol: &str) -> Result<TlsStream<TcpStream>> {
        let socket = TcpSocket::new_v4()?;
        socket.bind((self.from, 0).into())?;
        socket.set_recv_buffer_size(WINDOW)?;
        let tcp = socket.connect(self.to).await?;
        tcp.set_nodelay(true)?;
        let mut tls = self.tls.clone();
        tls.alpn_protocols = vec![protocol.into()];
        let connector = TlsConnector::from(Arc::new(tls));
        Ok(connector.connect(self.to.ip().into(), tcp).await?)
    }
}

/// An HTTP/2 connection. Clones share it.
#[derive(Clone)]
pub(super) struct Grpc(SendRequest<Bytes>);

/// A message with its prefix.
pub(super) fn framed(message: &impl Message) -> Bytes {
    let mut bytes = vec![0];
    bytes.put_u32(message.encoded_len() as u32);
    message.encode(&mut bytes).expect("a vector grows");
    bytes.into()
}

impl Grpc {
    pub(super) async fn connect(route: &Route) -> Result<Self> {
        let (sender, connection) = h2::client::Builder::new()
            .initial_window_size(WINDOW)
            .initial_connection_window_size(256 * WINDOW)
            .handshake(route.connect("h2").await?)
            .await?;
        // A failure of the connection reaches its calls.
        tokio::spawn(connection);
        Ok(Self(sender))
    }

    pub(super) async fn begin(&self, path: &str) -> Result<(ResponseFuture, SendStream<Bytes>)> {
        let head = http::Request::post(format!("https://127.0.0.1{path}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        let mut sender = self.0.clone().ready().await?;
        Ok(sender.send_request(head.body(())?, false)?)
    }

    /// Sends [framed] messages, and passes on the data of the response.
    pub(super) async fn exchange(
        &self,
        path: &str,
        request: Bytes,
        mut receive: impl FnMut(Bytes),
    ) -> Result<()> {
        let (response, mut stream) = self.begin(path).await?;
        stream.send_data(request, true)?;
        let (head, mut body) = response.await?.into_parts();
        while let Some(data) = body.data().await {
            let data = data?;
            body.flow_control().release_capacity(data.len())?;
            receive(data);
        }
        // A response without messages may have its status in the headers.
        let trailers = body.trailers().await?.unwrap_or(head.headers);
        let is_ok = trailers.get("grpc-status").is_some_and(|it| it == "0");
        ensure!(is_ok, "{path} failed: {trailers:?}");
        Ok(())
    }

    /// For a response of one message.
    pub(super) async fn call<R: Message + Default>(&self, path: &str, request: Bytes) -> Result<R> {
        let mut body = Vec::new();
        self.exchange(path, request, |data| body.extend(data.chunk()))
            .await?;
        Ok(R::decode(body.get(PREFIX..).context("no message")?)?)
    }
}

/// An HTTP/1.1 connection.
pub(super) struct Http(BufStream<TlsStream<TcpStream>>);

impl Http {
    pub(super) async fn connect(route: &Route) -> Result<Self> {
        Ok(Self(BufStream::new(route.connect("http/1.1").await?)))
    }

    /// Sends the head of a request that announces `length` bytes, and the first of them.
    pub(super) async fn begin(
        &mut self,
        method: &str,
        path: &str,
        length: usize,
        first: &[u8],
    ) -> Result<()> {
        let head = format!(
            "{method} {path} HTTP/1.1\r\nhost: 127.0.0.1\r\ncontent-length: {length}\r\n\r\n"
        );
        self.0.write_all(head.as_bytes()).await?;
        self.send(first).await
    }

    pub(super) async fn send(&mut self, data: &[u8]) -> Result<()> {
        self.0.write_all(data).await?;
        Ok(self.0.flush().await?)
    }

    /// Reads the head of a successful response; returns the length of its body.
    pub(super) async fn head(&mut self) -> Result<usize> {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            ensure!(
                self.0.read_line(&mut head).await? > 0,
                "the connection is closed"
            );
        }
        ensure!(head.starts_with("HTTP/1.1 2"), "the request failed: {head}");
        let length = head
            .lines()
            .find_map(|it| it.strip_prefix("content-length: "));
        Ok(length.map_or(Ok(0), str::parse)?)
    }

    /// Returns the length of the response's body.
    pub(super) async fn exchange(
        &mut self,
        method: &str,
        path: &str,
        body: &[u8],
    ) -> Result<usize> {
        self.begin(method, path, body.len(), body).await?;
        let length = self.head().await?;
        let mut body = (&mut self.0).take(length as u64);
        Ok(tokio::io::copy_buf(&mut body, &mut tokio::io::sink()).await? as usize)
    }
}
