//! An HTTP/1.1 connection on which the benchmark decides when each byte is sent and read.

use anyhow::{Result, ensure};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufStream},
    net::TcpStream,
};
use tokio_rustls::client::TlsStream;

use crate::common::client::Address;

pub(super) struct Http(BufStream<TlsStream<TcpStream>>);

impl Http {
    pub(super) async fn connect(address: &Address) -> Result<Self> {
        Ok(Self(BufStream::new(address.connect_tls("http/1.1").await?)))
    }

    /// Sends the headers of a request with a body of `length` bytes, followed by `first`.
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

    /// Reads the headers of a successful response, and returns the length of its body.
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
            .find_map(|line| line.strip_prefix("content-length: "));
        Ok(length.map_or(Ok(0), str::parse)?)
    }

    /// Sends a request, reads the whole response, and returns the length of its body.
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
