//! A socket that counts its traffic, shows whether the other end is alive, and can be broken off.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
};

use futures::FutureExt;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::{CancellationToken, DropGuard, WaitForCancellationFutureOwned};
use weir_net::outbound::Socket;

/// What the owner of a [`Watched`] socket shares with it.
#[derive(Clone)]
pub(super) struct Watch {
    /// The bytes of all sockets, in both directions.
    pub(super) bytes: Arc<AtomicU64>,
    /// Set when the other end sends something, or takes bytes after the socket was full.
    pub(super) has_sign_of_life: Arc<AtomicBool>,
    /// Cancelling this makes the socket fail.
    pub(super) broken: CancellationToken,
    /// Cancelled when the socket is closed.
    pub(super) closed: CancellationToken,
}

pub(super) struct Watched {
    socket: Box<dyn Socket>,
    watch: Watch,
    broken: Pin<Box<WaitForCancellationFutureOwned>>,
    was_full: bool,
    _closed: DropGuard,
}

impl Watched {
    pub(super) fn new(socket: Box<dyn Socket>, watch: Watch) -> Self {
        Self {
            socket,
            broken: Box::pin(watch.broken.clone().cancelled_owned()),
            was_full: false,
            _closed: watch.closed.clone().drop_guard(),
            watch,
        }
    }

    /// Records the result of an operation that writes. If it has to wait, it fails once the socket
    /// is broken off.
    fn written(
        &mut self,
        context: &mut Context<'_>,
        result: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        let Poll::Ready(result) = result else {
            self.was_full = true;
            return self.poll_broken(context);
        };
        self.watch
            .bytes
            .fetch_add(*result.as_ref().unwrap_or(&0) as u64, Relaxed);
        if std::mem::take(&mut self.was_full) {
            self.watch.has_sign_of_life.store(true, Relaxed);
        }
        Poll::Ready(result)
    }

    fn poll_broken<T>(&mut self, context: &mut Context<'_>) -> Poll<io::Result<T>> {
        ready!(self.broken.poll_unpin(context));
        let cause = "the node has stopped responding";
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, cause)))
    }
}

impl AsyncRead for Watched {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let Poll::Ready(result) = Pin::new(&mut self.socket).poll_read(context, buffer) else {
            return self.poll_broken(context);
        };
        let bytes = buffer.filled().len() - before;
        self.watch.bytes.fetch_add(bytes as u64, Relaxed);
        self.watch.has_sign_of_life.store(true, Relaxed);
        Poll::Ready(result)
    }
}

impl AsyncWrite for Watched {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.socket).poll_write(context, bytes);
        self.written(context, result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.socket).poll_write_vectored(context, slices);
        self.written(context, result)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.socket).poll_flush(context);
        self.written(context, result.map_ok(|()| 0)).map_ok(drop)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.socket).poll_shutdown(context);
        self.written(context, result.map_ok(|()| 0)).map_ok(drop)
    }
}
