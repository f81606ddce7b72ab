//! Accepts connections, and attaches what is known about the remote end to each.

use std::{
    future::{poll_fn, ready},
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::{Buf, Bytes};
use futures::{FutureExt, Stream, StreamExt, stream};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf},
    net::{TcpListener, TcpStream},
    time::{Sleep, sleep, timeout},
};
use tokio_rustls::server::TlsStream;
use tokio_util::{either::Either, sync::CancellationToken};
use weir_auth::tls::Revocation;
use weir_core::{
    disk::is_open_file_limit,
    shortage::{self, Resource},
    task::spawn,
};
use weir_net::http2::{ClientLink, ReadAhead};

use super::{
    caller::Connection,
    connections::ConnectionSlot,
    flood::{self, FloodMeter},
    handshake::Handshake,
    port::Port,
};

/// The delay after an accept error that is not specific to one connection, such as running out of
/// file descriptors.
const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// The first bytes of an HTTP/2 connection (RFC 9113, section 3.4).
pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The timeout for the first bytes, which reveal a connection's protocol. Later stages have their
/// own timeouts, for HTTP/1.1 headers and for responses to HTTP/2 pings.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);

const FIRST_REQUEST_GRACE: Duration = Duration::from_secs(1);

/// Accepts the connections of a port. Handshakes run concurrently, so that no client waits for
/// another. When `stop` is cancelled, the socket is closed, and handshakes in progress may finish.
pub(super) fn accept(
    socket: TcpListener,
    handshake: Handshake,
    stop: CancellationToken,
) -> impl Stream<Item = Accepted> + Send {
    let handshake = Arc::new(handshake);
    let sockets = stream::unfold((socket, stop.clone()), async |(socket, stop)| {
        let stream = stop.run_until_cancelled(next(&socket)).await?;
        Some((stream, (socket, stop)))
    });
    let handshakes = sockets.map(move |stream| {
        let mut pending = Box::pin(Arc::clone(&handshake).establish(stream));
        // The first poll closes a connection that exceeds the limit. If that were left to a task, a
        // burst of connections could use up all file descriptors before any was rejected.
        if let Some(outcome) = (&mut pending).now_or_never() {
            return ready(outcome).left_future();
        }
        // A handshake takes a millisecond of CPU, so run it outside the accepting task.
        let task = spawn(pending);
        task.map(|outcome| outcome.ok().flatten()).right_future()
    });
    // The port's connection limit bounds the number of handshakes.
    let handshakes = handshakes.buffer_unordered(usize::MAX);
    handshakes
        .filter_map(ready)
        .take_until(first_request_deadline(stop))
}

/// Completes when a stopping node should close the connections that have sent no request. The grace
/// period is for proxies, which send a request as soon as they have connected, and cannot retry it
/// once it is sent.
pub(super) async fn first_request_deadline(stop: CancellationToken) {
    stop.cancelled().await;
    sleep(FIRST_REQUEST_GRACE).await;
}

async fn next(socket: &TcpListener) -> TcpStream {
    loop {
        match socket.accept().await {
            Ok((stream, _)) => return stream,
            Err(error) if is_connection_error(&error) => {}
            Err(error) => {
                if is_open_file_limit(&error) {
                    shortage::note(Resource::OpenFiles);
                }
                tracing::warn!(%error, "cannot accept connections; trying again");
                tokio::time::sleep(ERROR_PAUSE).await;
            }
        }
    }
}

fn is_connection_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionRefused
            | io::ErrorKind::ConnectionAborted
            | io::ErrorKind::ConnectionReset
    )
}

/// The byte stream of a connection, either plaintext or TLS.
pub(super) type Transport = Either<ReadAhead<TcpStream>, Box<TlsStream<ReadAhead<TcpStream>>>>;

/// An accepted connection. Every request on it carries the [`Connection`] as an
/// extension.
pub(super) struct Accepted {
    stream: Transport,
    pub(super) link: ClientLink,
    /// Bytes that were read to detect the protocol, and are read again.
    peeked: Bytes,
    connection: Connection,
    /// Completes when the remote end's certificate is no longer accepted. It is `None` if there is
    /// no certificate.
    revocation: Option<Revocation>,
    meter: FloodMeter,
    /// The pause imposed by flood protection. Nothing is read until it ends.
    pause: Option<Pin<Box<Sleep>>>,
    _slot: ConnectionSlot,
}

impl Accepted {
    pub(super) fn new(
        stream: Transport,
        link: ClientLink,
        connection: Connection,
        revocation: Option<Revocation>,
        slot: ConnectionSlot,
    ) -> Self {
        Self {
            stream,
            link,
            peeked: Bytes::new(),
            connection,
            revocation,
            meter: FloodMeter::new(),
            pause: None,
            _slot: slot,
        }
    }

    pub(super) fn connection(&self) -> &Connection {
        &self.connection
    }

    /// Waits for the first bytes, and returns `true` if they are the HTTP/2 preface.
    pub(super) async fn is_http2(&mut self) -> io::Result<bool> {
        let mut first = Vec::with_capacity(PREFACE.len());
        let reading = async {
            while first.len() < PREFACE.len() && PREFACE.starts_with(&first) {
                if self.read_buf(&mut first).await? == 0 {
                    return Err(io::Error::from(io::ErrorKind::UnexpectedEof));
                }
            }
            Ok(())
        };
        timeout(PREFACE_TIMEOUT, reading).await??;
        self.peeked = first.into();
        Ok(self.peeked.starts_with(PREFACE))
    }
}

impl AsyncRead for Accepted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // Checking here is enough, because the server always has a read pending, even while it
        // responds.
        if let Some(revocation) = &mut self.revocation
            && Pin::new(revocation).poll(context).is_ready()
        {
            // A completed future must not be polled again, so replace it with one that is always
            // ready.
            self.revocation = Some(poll_fn(|_| Poll::Ready(())).boxed());
            let reason = "the peer's certificate is no longer accepted";
            return Poll::Ready(Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                reason,
            )));
        }
        if !self.peeked.is_empty() {
            let len = self.peeked.len().min(buffer.remaining());
            buffer.put_slice(&self.peeked[..len]);
            self.peeked.advance(len);
            return Poll::Ready(Ok(()));
        }
        if let Some(pause) = &mut self.pause {
            std::task::ready!(pause.as_mut().poll(context));
        }
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        // Peers are exempt, because they have no stream limit on which the meter could base its
        // credits.
        let is_flood =
            self.connection.port != Port::Peer && self.meter.receive(&buffer.filled()[before..]);
        self.pause = is_flood.then(|| Box::pin(sleep(flood::PAUSE)));
        read
    }
}

impl AsyncWrite for Accepted {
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
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, pieces);
        if let Poll::Ready(Ok(bytes)) = written {
            self.meter.send(bytes);
        }
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
