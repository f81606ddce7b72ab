//! The TCP socket below TLS and HTTP/2: its options, and buffered reads.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};

use socket2::SockRef;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};
use tokio_util::io::poll_read_buf;

use super::client_link::{ClientLink, WriteWatch};

/// Maximum number of bytes that one system call reads ahead.
const READ_BYTES: usize = 64 << 10;

/// Maximum number of unsent bytes queued in the kernel, where a small response cannot overtake
/// them. Bytes in flight do not count, so this does not limit throughput on a high-latency link.
const UNSENT_BYTES: usize = 512 << 10;

/// Bytes that TLS should encrypt for one write to the socket (`set_buffer_limit` of rustls).
pub const TLS_BUFFER_BYTES: usize = 256 << 10;

/// Sets the socket options of a new connection, and adds read-ahead buffering.
pub fn prepare(stream: TcpStream) -> io::Result<ReadAhead<TcpStream>> {
    prepare_for_client(stream, ClientLink::default())
}

/// Like `prepare`, with the buffer sizes and stall timeout of `link`.
pub fn prepare_for_client(stream: TcpStream, link: ClientLink) -> io::Result<ReadAhead<TcpStream>> {
    // Otherwise a response would wait for the other end's delayed acknowledgement.
    stream.set_nodelay(true)?;
    // Only an optimisation, which sandboxed kernels may not have.
    let _ = SockRef::from(&stream).set_tcp_notsent_lowat(link.buffer_bytes(UNSENT_BYTES) as u32);
    Ok(ReadAhead::new(stream, link))
}

/// A connection wrapper that turns small reads into large ones, since rustls reads 4 KiB at a time
/// and `h2` one frame. Unlike a `BufReader`, it frees its buffer while waiting, because most
/// connections are idle.
pub struct ReadAhead<T> {
    inner: T,
    buffer: Vec<u8>,
    consumed: usize,
    writes: WriteWatch,
}

impl<T> ReadAhead<T> {
    fn new(inner: T, link: ClientLink) -> Self {
        Self {
            inner,
            buffer: Vec::new(),
            consumed: 0,
            writes: WriteWatch::new(link),
        }
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for ReadAhead<T> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        target: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.consumed == this.buffer.len() {
            let mut buffer = std::mem::take(&mut this.buffer);
            this.consumed = 0;
            let inner = Pin::new(&mut this.inner);
            let read_bytes = this.writes.link.buffer_bytes(READ_BYTES);
            if target.remaining() >= read_bytes / 2 {
                return inner.poll_read(context, target);
            }
            buffer.clear();
            buffer.reserve_exact(read_bytes);
            ready!(poll_read_buf(inner, context, &mut buffer))?;
            this.buffer = buffer;
        }
        let unread = &this.buffer[this.consumed..];
        let len = unread.len().min(target.remaining());
        target.put_slice(&unread[..len]);
        this.consumed += len;
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for ReadAhead<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.inner).poll_write(context, bytes);
        self.writes.watch(context, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.inner).poll_write_vectored(context, pieces);
        self.writes.watch(context, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
    use weir_core::testing::sample;

    use super::*;

    #[tokio::test]
    async fn reads_of_any_size_return_all_bytes_in_order() {
        let sent = sample(1, 1 << 20);
        let (mut sender, receiver) = duplex(sent.len());
        sender.write_all(&sent).await.unwrap();
        let mut receiver = ReadAhead::new(receiver, ClientLink::default());
        let mut received = Vec::new();
        for size in [1, 4_096, READ_BYTES, 2 * READ_BYTES].into_iter().cycle() {
            let mut piece = vec![0; size.min(sent.len() - received.len())];
            if piece.is_empty() {
                break;
            }
            receiver.read_exact(&mut piece).await.unwrap();
            received.extend(piece);
        }
        assert!(received == sent);
        assert!(receiver.read_u8().now_or_never().is_none());
        assert_eq!(receiver.buffer.capacity(), 0, "it waits with a buffer");
    }
}
