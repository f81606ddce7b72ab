//! Write batching, which sends the frames of requests that finish at about the same time in one
//! packet.
//!
//! `h2` flushes after each frame, and a socket write costs more than everything else in a small
//! request. A flush therefore only schedules another poll of the connection's task. Other requests
//! add their frames in the meantime, and all of them are written on that poll. If no other task is
//! waiting the poll happens immediately, so a single request is not delayed.
//!
//! The task also yields after a limited number of bytes. `h2` keeps reading as long as data arrives
//! and only then writes, so a fast upload would otherwise delay the responses on its connection and
//! the other tasks on its thread.
//!
//! In each poll, `h2` gives its response to a ping one chance: it tries to finish and flush the
//! current frame. If that has to wait but a second attempt succeeds, it starts the next data frame
//! instead, and reads no further request. A write therefore waits only if a second attempt would
//! wait too, and a flush never waits. Otherwise a slow download would make the client's ping time
//! out.

use std::{
    io::{self, IoSlice},
    pin::{Pin, pin},
    sync::{Arc, atomic::Ordering::SeqCst},
    task::{Context, Poll, ready},
};

use bytes::{Buf, BytesMut};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    task::yield_now,
};

use super::{ClientLink, receiving::Receiving};

/// Number of bytes that the connection's task reads or writes before it yields. This is small
/// enough for the data to stay in the CPU cache until it is used.
const YIELD_AFTER_BYTES: usize = 512 << 10;

/// Maximum number of bytes buffered in one batch.
const BATCH_BYTES: usize = 128 << 10;

/// Initial capacity of a batch that starts with a small write.
const SHORT_BATCH_BYTES: usize = 16 << 10;

/// Maximum size of a write that is copied into the batch. It fits a frame of the size that most
/// clients accept, and copying seven such frames is cheaper than seven socket calls. A larger write
/// is sent immediately after the batch, without copying.
const MAX_COPIED_WRITE_BYTES: usize = 17 << 10;

/// Unused bytes at the start of a large batch buffer: half a page. Blob and TLS record buffers
/// start near a page boundary, and copying to a slightly higher offset within a page is several
/// times slower on AMD EPYC with glibc 2.36 (4K aliasing in `rep movsb`).
const SKEW_BYTES: usize = 2 << 10;

/// A connection wrapper that coalesces small writes.
///
/// Unlike most writers, it may still hold bytes after a flush. The flush wakes the connection's
/// task, and the bytes are written when that task next uses the connection, or on shutdown.
pub(super) struct BatchedWrites<T> {
    inner: T,
    /// Bytes read and bytes written since the task last yielded or had to wait for the socket.
    bytes_since_yield: [usize; 2],
    /// The pending writes. The buffer is freed when it is empty, because most connections are idle.
    batch: BytesMut,
    /// `true` if the task was woken to write the batch.
    is_woken: bool,
    batch_bytes: usize,
    /// Shared state that limits how much may be read, or `None` if reads are unlimited.
    receiving: Option<Arc<Receiving>>,
}

impl<T: AsyncWrite + Unpin> BatchedWrites<T> {
    pub(super) fn new(inner: T) -> Self {
        Self {
            inner,
            bytes_since_yield: [0; 2],
            batch: BytesMut::new(),
            is_woken: false,
            batch_bytes: BATCH_BYTES,
            receiving: None,
        }
    }

    /// Applies the buffer size and read limit of a client connection.
    pub(super) fn for_client(self, link: &ClientLink, receiving: &Arc<Receiving>) -> Self {
        Self {
            batch_bytes: link.buffer_bytes(BATCH_BYTES),
            receiving: link.unread.as_ref().map(|_| Arc::clone(receiving)),
            ..self
        }
    }

    /// Writes the batch followed by `pieces`, and returns how many bytes of `pieces` were written.
    fn poll_write_through(
        &mut self,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        // This flush makes room in the TLS buffer. If a write finds that buffer full, tokio-rustls
        // drains it to the socket, but can still return `Pending` without accepting any bytes.
        let _ = Pin::new(&mut self.inner).poll_flush(context)?;
        loop {
            let batch = IoSlice::new(&self.batch);
            let all: Vec<_> = [batch].into_iter().chain(pieces.iter().copied()).collect();
            let inner = Pin::new(&mut self.inner);
            let written = ready!(inner.poll_write_vectored(context, &all))?;
            let of_batch = written.min(self.batch.len());
            self.batch.advance(of_batch);
            if written == 0 {
                return Poll::Ready(if self.batch.is_empty() {
                    Ok(0)
                } else {
                    Err(io::ErrorKind::WriteZero.into())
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

    /// Writes and flushes the batch immediately.
    fn poll_batch(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.batch.is_empty() {
            ready!(self.poll_write_through(context, &[]))?;
        }
        Pin::new(&mut self.inner).poll_flush(context)
    }
}

/// Allocates a batch buffer that contains `bytes` and has capacity for at least `more` further
/// bytes.
fn with_capacity(bytes: &[u8], more: usize, limit: usize) -> BytesMut {
    if bytes.is_empty() && more <= SHORT_BATCH_BYTES / 4 {
        return BytesMut::with_capacity(SHORT_BATCH_BYTES);
    }
    let mut batch = BytesMut::with_capacity(SKEW_BYTES + limit);
    batch.resize(SKEW_BYTES, 0);
    batch.advance(SKEW_BYTES);
    batch.extend_from_slice(bytes);
    batch
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncRead for BatchedWrites<T> {
    /// Writes any pending batch before reading, because the connection's task starts each poll with
    /// a read.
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
        let Self {
            inner,
            bytes_since_yield,
            receiving,
            ..
        } = &mut *self;
        let read_allowance = receiving
            .as_ref()
            .map(|receiving| &receiving.read_allowance);
        if read_allowance.is_some_and(|bytes| bytes.load(SeqCst) == 0) {
            // `Unread` wakes the task.
            return Poll::Pending;
        }
        ready!(poll_yield(&mut bytes_since_yield[0], context));
        let before = buffer.filled().len();
        let read = Pin::new(inner).poll_read(context, buffer);
        let len = buffer.filled().len() - before;
        if let Some(read_allowance) = read_allowance {
            read_allowance.store(read_allowance.load(SeqCst).saturating_sub(len), SeqCst);
        }
        match read {
            Poll::Ready(_) => bytes_since_yield[0] += len,
            Poll::Pending => *bytes_since_yield = [0; 2],
        }
        read
    }
}

/// Yields to other tasks once the counter `bytes` has reached the per-poll limit.
fn poll_yield(bytes: &mut usize, context: &mut Context<'_>) -> Poll<()> {
    if *bytes < YIELD_AFTER_BYTES {
        return Poll::Ready(());
    }
    *bytes = 0;
    // Unlike a wake-up, this lets the runtime poll the other sockets first.
    let _ = pin!(yield_now()).poll(context);
    Poll::Pending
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
        let length: usize = pieces.iter().map(|piece| piece.len()).sum();
        let is_long =
            length > MAX_COPIED_WRITE_BYTES || self.batch.len() + length > self.batch_bytes;
        ready!(poll_yield(&mut self.bytes_since_yield[1], context));
        if is_long {
            let written = self.poll_write_through(context, pieces)?;
            // A blocked write resets the count, so that no yield interrupts the next attempt.
            self.bytes_since_yield[1] = match written {
                Poll::Ready(bytes) => self.bytes_since_yield[1] + bytes,
                Poll::Pending => 0,
            };
            return written.map(Ok);
        }
        self.bytes_since_yield[1] += length;
        if self.batch.len() + length > self.batch.capacity() {
            self.batch = with_capacity(&self.batch, length, self.batch_bytes);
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
            // A full socket wakes the task when it has room, and `h2` then flushes again.
            let _ = Pin::new(&mut self.inner).poll_flush(context)?;
        } else if !self.is_woken {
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
    use rand::{RngExt, SeedableRng, rngs::StdRng};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// A mock socket that accepts partial writes, and can block temporarily.
    struct Socket {
        written: Vec<Vec<u8>>,
        rng: StdRng,
        is_slow: bool,
    }

    impl Socket {
        fn connection(seed: u64, is_slow: bool) -> BatchedWrites<Self> {
            BatchedWrites::new(Self {
                written: Vec::new(),
                rng: StdRng::seed_from_u64(seed),
                is_slow,
            })
        }
    }

    impl AsyncRead for Socket {
        fn poll_read(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            _: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            Poll::Pending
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

    /// Simulates one poll of the connection's task, with nothing to read.
    fn poll_once(connection: &mut BatchedWrites<Socket>) {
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
    async fn responses_of_one_turn_leave_together() {
        let mut connection = Socket::connection(0, false);
        for response in [b"one", b"two"] {
            connection.write_all(response).await.unwrap();
            connection.flush().await.unwrap();
        }
        assert!(connection.inner.written.is_empty());
        poll_once(&mut connection);
        assert_eq!(connection.inner.written, [b"onetwo"]);
        assert_eq!(
            connection.batch.capacity(),
            0,
            "an idle connection has memory"
        );
    }

    #[test]
    fn endless_input_does_not_keep_the_turn() {
        let endless = tokio::io::join(tokio::io::repeat(7), tokio::io::sink());
        let mut connection = BatchedWrites::new(endless);
        let mut buffer = vec![0; YIELD_AFTER_BYTES / 2];
        let reads = [(); 4].map(|()| connection.read(&mut buffer).now_or_never().is_some());
        assert_eq!(reads, [true, true, false, true]);
    }

    #[tokio::test]
    async fn a_flush_wakes_the_task() {
        let mut connection = Socket::connection(0, false);
        let mut polls = 0;
        let responding = poll_fn(|context| {
            polls += 1;
            if polls == 1 {
                let writing = connection.write_all(b"one").now_or_never();
                writing.unwrap().unwrap();
                assert!(Pin::new(&mut connection).poll_flush(context).is_ready());
                return Poll::Pending;
            }
            poll_once(&mut connection);
            Poll::Ready(())
        });
        responding.await;
        assert_eq!(connection.inner.written, [b"one"]);
    }

    mod long {
        use super::*;

        #[tokio::test]
        #[ignore = "long"]
        async fn all_bytes_arrive_in_their_order() {
            for seed in 0..200 {
                let mut connection = Socket::connection(seed, true);
                let mut rng = StdRng::seed_from_u64(seed);
                let mut sent = Vec::new();
                for _ in 0..100 {
                    let length = if rng.random_bool(0.2) {
                        rng.random_range(0..40_000)
                    } else {
                        rng.random_range(0..600)
                    };
                    let piece: Vec<u8> = (0..length).map(|_| rng.random()).collect();
                    connection.write_all(&piece).await.unwrap();
                    sent.extend(piece);
                    match rng.random_range(0..3) {
                        0 => connection.flush().await.unwrap(),
                        1 => poll_once(&mut connection),
                        _ => {}
                    }
                }
                connection.shutdown().await.unwrap();
                assert!(connection.inner.written.concat() == sent, "seed {seed}");
            }
        }
    }
}
