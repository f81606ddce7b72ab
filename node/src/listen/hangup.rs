//! Connections that the node can close from outside their task.
//!
//! The HTTP server offers no way to reset a stream whose client does not read: it does not poll
//! the response body again. Only closing the connection frees the bytes in its send queue.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    task::{Context, Poll},
};

use futures::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;

/// Closes a connection. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Hangup(Arc<Signal>);

#[derive(Default)]
struct Signal {
    is_closed: AtomicBool,
    task: AtomicWaker,
}

impl Hangup {
    /// Fails all further reads and writes; `false` if that was done before.
    pub(super) fn close(&self) -> bool {
        let was_closed = self.0.is_closed.swap(true, SeqCst);
        self.0.task.wake();
        !was_closed
    }

    /// Runs an operation on the socket, unless the connection is closed.
    fn poll<T>(
        &self,
        context: &mut Context<'_>,
        operation: impl FnOnce(&mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if !self.0.is_closed.load(SeqCst) {
            if let ready @ Poll::Ready(_) = operation(context) {
                return ready;
            }
            self.0.task.register(context.waker());
            if !self.0.is_closed.load(SeqCst) {
                return Poll::Pending;
            }
        }
        Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()))
    }
}

/// A connection with a [`Hangup`], which its requests carry beside its own information.
pub(super) struct Closable<T> {
    inner: T,
    hangup: Hangup,
}

impl<T> Closable<T> {
    pub(super) fn new(inner: T) -> Self {
        let hangup = Hangup::default();
        Self { inner, hangup }
    }
}

impl<T: Connected> Connected for Closable<T> {
    type ConnectInfo = (T::ConnectInfo, Hangup);

    fn connect_info(&self) -> Self::ConnectInfo {
        (self.inner.connect_info(), self.hangup.clone())
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Closable<T> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { inner, hangup } = self.get_mut();
        hangup.poll(context, |it| Pin::new(inner).poll_read(it, buffer))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Closable<T> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let Self { inner, hangup } = self.get_mut();
        hangup.poll(context, |it| Pin::new(inner).poll_write(it, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let Self { inner, hangup } = self.get_mut();
        hangup.poll(context, |it| {
            Pin::new(inner).poll_write_vectored(it, pieces)
        })
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { inner, hangup } = self.get_mut();
        hangup.poll(context, |it| Pin::new(inner).poll_flush(it))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { inner, hangup } = self.get_mut();
        hangup.poll(context, |it| Pin::new(inner).poll_shutdown(it))
    }
}
