//! Batched writes: the answers to calls that end at about the same time leave in one packet.
//!
//! The HTTP server flushes after each answer, and a write to a socket costs more than the whole
//! rest of a small call. So a flush only asks for the next turn of the connection's task. Until
//! then other calls add their answers, and all of them are written when the task is polled again.
//! That is at once where no other task waits, so a lone call is not delayed.
//!
//! Only HTTP/2 has calls side by side, and a server that reads at each turn. On HTTP/1.1 bytes that
//! wait for the next read could wait for the end of a long answer, so all is written at once.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::wrong_protocol::HTTP2_PREFACE;

/// Most bytes that wait for the next turn.
const BATCH_BYTES: usize = 128 << 10;

/// Memory of a batch of short answers.
const SHORT_BATCH_BYTES: usize = 16 << 10;

/// Longest write that is copied into the batch: a frame of the length that most clients take. To
/// copy seven of them costs less than as many calls to the socket. A longer one goes out at once,
/// behind the batch and without being copied.
const COPIED_BYTES: usize = 17 << 10;

/// Bytes that are left out at the beginning of a long batch: half a page. The buffers of blobs and
/// of TLS records begin near the start of one. A copy to a place that is a few bytes further on in
/// its page takes several times as long on AMD's EPYC with glibc 2.36 (4K aliasing in `rep movsb`).
const SKEW_BYTES: usize = 2 << 10;

/// A connection that gathers small writes.
///
/// Unlike others it may hold bytes after a flush. They are written when it is used next, which its
/// task does by itself, since it was woken for that; or when it is shut down.
pub(super) struct BatchedWrites<T> {
    inner: T,
    /// `true` on HTTP/2; none before the first bytes have come.
    is_http2: Option<bool>,
    /// Without memory while nothing waits, as most connections are idle.
    batch: BytesMut,
    /// `true` if the task was woken to write the batch.
    is_woken: bool,
}

impl<T: AsyncWrite + Unpin> BatchedWrites<T> {
    pub(super) fn new(inner: T) -> Self {
        Self {
            inner,
            is_http2: None,
            batch: BytesMut::new(),
            is_woken: false,
        }
    }

    /// Writes the batch, and returns how many bytes of `pieces` went with it.
    fn poll_write_through(
        &mut self,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        loop {
            let batch = IoSlice::new(&self.batch);
            let all: Vec<_> = [batch].into_iter().chain(pieces.iter().copied()).collect();
            let inner = Pin::new(&mut self.inner);
            let written = ready!(inner.poll_write_vectored(context, &all))?;
            let of_batch = written.min(self.batch.len());
            self.batch.advance(of_batch);
            if written == 0 {
                return Poll::Ready(match self.batch.is_empty() {
                    true => Ok(0),
                    false => Err(io::ErrorKind::WriteZero.into()),
                });
            }
            if self.batch.is_empty() {
                self.batch = BytesMut::new();
                self.is_woken = false;
                if written > of_batch || pieces.iter().all(|piece| piece.is_empty()) {
                    return Poll::Ready(Ok(written - of_batch));
                }
            }
        }
    }

    /// Writes the batch now.
    pub(super) fn poll_batch(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.batch.is_empty() {
            ready!(self.poll_write_through(context, &[]))?;
        }
        Pin::new(&mut self.inner).poll_flush(context)
    }
}

/// A batch with these bytes, and room for `more`.
fn with_room(bytes: &[u8], more: usize) -> BytesMut {
    if bytes.is_empty() && more <= SHORT_BATCH_BYTES / 4 {
        return BytesMut::with_capacity(SHORT_BATCH_BYTES);
    }
    let mut batch = BytesMut::with_capacity(SKEW_BYTES + BATCH_BYTES);
    batch.resize(SKEW_BYTES, 0);
    batch.advance(SKEW_BYTES);
    batch.extend_from_slice(bytes);
    batch
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncRead for BatchedWrites<T> {
    /// Writes the batch first: the task of a connection begins each turn by reading.
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_woken
            && let Poll::Ready(Err(error)) = self.poll_batch(context)
        {
            return Poll::Ready(Err(error));
        }
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.inner).poll_read(context, buffer);
        let received = &buffer.filled()[before..];
        if self.is_http2.is_none() && !received.is_empty() {
            self.is_http2 = Some(received.starts_with(HTTP2_PREFACE));
        }
        read
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for BatchedWrites<T> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let length = pieces.iter().map(|piece| piece.len()).sum();
        let is_long = length > COPIED_BYTES || self.batch.len() + length > BATCH_BYTES;
        if is_long || self.is_http2 != Some(true) {
            return self.poll_write_through(context, pieces);
        }
        if self.batch.len() + length > self.batch.capacity() {
            self.batch = with_room(&self.batch, length);
        }
        for piece in pieces {
            self.batch.extend_from_slice(piece);
        }
        Poll::Ready(Ok(length))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.batch.is_empty() {
            return Pin::new(&mut self.inner).poll_flush(context);
        }
        if !self.is_woken {
            self.is_woken = true;
            context.waker().wake_by_ref();
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_batch(context))?;
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use futures::{FutureExt, task::noop_waker_ref};
    use rand::{Rng, SeedableRng, rngs::StdRng};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    const HTTP2: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

    /// A socket that takes some of what it is given, or nothing for a while.
    struct Socket {
        received: &'static [u8],
        written: Vec<Vec<u8>>,
        rng: StdRng,
        is_slow: bool,
    }

    impl Socket {
        /// A connection that has received these bytes.
        async fn connection(
            received: &'static [u8],
            seed: u64,
            is_slow: bool,
        ) -> BatchedWrites<Self> {
            let mut connection = BatchedWrites::new(Self {
                received,
                written: Vec::new(),
                rng: StdRng::seed_from_u64(seed),
                is_slow,
            });
            let mut first = vec![0; received.len()];
            connection.read_exact(&mut first).await.unwrap();
            connection
        }
    }

    impl AsyncRead for Socket {
        fn poll_read(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            buffer: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            if self.received.is_empty() {
                return Poll::Pending;
            }
            buffer.put_slice(std::mem::take(&mut self.received));
            Poll::Ready(Ok(()))
        }
    }

    impl AsyncWrite for Socket {
        fn poll_write(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            let mut length = bytes.len();
            if self.is_slow {
                if self.rng.random_bool(0.3) {
                    context.waker().wake_by_ref();
                    return Poll::Pending;
                }
                length = self.rng.random_range(1..=length.max(1)).min(length);
            }
            self.written.push(bytes[..length].to_vec());
            Poll::Ready(Ok(length))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    /// One turn of the connection's task, which finds nothing to read.
    fn turn(connection: &mut BatchedWrites<Socket>) {
        let mut buffer = [0; 8];
        let mut buffer = ReadBuf::new(&mut buffer);
        let context = &mut Context::from_waker(noop_waker_ref());
        assert!(
            Pin::new(connection)
                .poll_read(context, &mut buffer)
                .is_pending()
        );
    }

    #[tokio::test]
    async fn answers_of_one_turn_leave_together() {
        let mut connection = Socket::connection(HTTP2, 0, false).await;
        for answer in [b"one", b"two"] {
            connection.write_all(answer).await.unwrap();
            connection.flush().await.unwrap();
        }
        assert!(connection.inner.written.is_empty());
        turn(&mut connection);
        assert_eq!(connection.inner.written, [b"onetwo"]);
        assert_eq!(
            connection.batch.capacity(),
            0,
            "an idle connection has memory"
        );
    }

    /// Its server may read the next time when an answer of some minutes has ended.
    #[tokio::test]
    async fn answers_by_http_1_do_not_wait_for_a_read() {
        let received = b"PROPFIND /kv/a HTTP/1.1\r\n\r\nGET /";
        let mut connection = Socket::connection(received, 0, false).await;
        connection.write_all(b"one").await.unwrap();
        connection.flush().await.unwrap();
        assert_eq!(connection.inner.written, [b"one"]);
    }

    #[tokio::test]
    async fn a_flush_wakes_the_task() {
        let mut connection = Socket::connection(HTTP2, 0, false).await;
        let mut polls = 0;
        let answering = poll_fn(|context| {
            polls += 1;
            if polls == 1 {
                let writing = connection.write_all(b"one").now_or_never();
                writing.unwrap().unwrap();
                assert!(Pin::new(&mut connection).poll_flush(context).is_ready());
                return Poll::Pending;
            }
            turn(&mut connection);
            Poll::Ready(())
        });
        answering.await;
        assert_eq!(connection.inner.written, [b"one"]);
    }

    #[tokio::test]
    async fn all_bytes_arrive_in_their_order() {
        for seed in 0..200 {
            let mut connection = Socket::connection(HTTP2, seed, true).await;
            let mut rng = StdRng::seed_from_u64(seed);
            let mut sent = Vec::new();
            for _ in 0..100 {
                let length = match rng.random_bool(0.2) {
                    true => rng.random_range(0..40_000),
                    false => rng.random_range(0..600),
                };
                let piece: Vec<u8> = (0..length).map(|_| rng.random()).collect();
                connection.write_all(&piece).await.unwrap();
                sent.extend(piece);
                match rng.random_range(0..3) {
                    0 => connection.flush().await.unwrap(),
                    1 => turn(&mut connection),
                    _ => {}
                }
            }
            connection.shutdown().await.unwrap();
            assert!(connection.inner.written.concat() == sent, "seed {seed}");
        }
    }
}
