//! The server side of an HTTP/2 connection.

use std::{
    future::poll_fn,
    pin::pin,
    sync::Arc,
    task::{Poll, ready},
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use h2::server::{Builder, SendResponse};
use http::{Request, Response, header::CONTENT_LENGTH};
use http_body::Body as _;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::timeout,
};
use tonic::{body::Body, codegen::StdError};
use weir_core::task::spawn;

use super::{
    ClientLink, FRAME_BYTES, HEADER_BYTES, Http2Settings, TLS_BUFFER_BYTES,
    batched_writes::BatchedWrites,
    incoming,
    keepalive::Keepalive,
    outgoing::{self, Data},
    receiving::Receiving,
    tuner::Tuner,
    unread::Unread,
};

/// Timeout for receiving the client's connection preface.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum size of a response frame, equal to one socket write. No other frame can overtake a frame
/// in progress. gRPC's C library allows frames of several megabytes, but closes the connection if a
/// ping is delayed for a minute.
pub(super) const RESPONSE_FRAME_BYTES: usize = TLS_BUFFER_BYTES;

/// Serves a connection until it is closed. Each request gets a task, which is cancelled when the
/// client resets its stream. After `stop`, the requests in progress are finished (GOAWAY).
pub async fn serve(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    settings: &Http2Settings,
    respond: impl FnMut(Request<Body>) -> BoxFuture<'static, Response<Body>>,
    stop: impl Future<Output = ()>,
) -> Result<(), StdError> {
    serve_client(stream, settings, ClientLink::default(), respond, stop).await
}

/// Like [`serve`], with the buffer sizes and limits of `link`.
pub async fn serve_client(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    settings: &Http2Settings,
    link: ClientLink,
    mut respond: impl FnMut(Request<Body>) -> BoxFuture<'static, Response<Body>>,
    stop: impl Future<Output = ()>,
) -> Result<(), StdError> {
    let receiving = Receiving::new(settings.stream_window).into();
    let handshake = Builder::new()
        .initial_window_size(settings.stream_window)
        .initial_connection_window_size(settings.connection_window())
        .max_concurrent_streams(settings.streams)
        // A client may cancel all its calls at the same time, as Pants does when a local run
        // finishes first. By default, `h2` closes the connection after 20 resets of requests that
        // have not started.
        .max_pending_accept_reset_streams(settings.streams as usize)
        .max_frame_size(link.buffer_bytes(FRAME_BYTES as usize) as u32)
        .max_header_list_size(HEADER_BYTES)
        .handshake(BatchedWrites::new(stream).for_client(&link, &receiving));
    let mut connection = timeout(PREFACE_TIMEOUT, handshake).await??;
    let mut unread = Unread::new(&link, &receiving);
    let link = Arc::new(link);
    let mut keepalive =
        Keepalive::new(settings, connection.ping_pong()).measuring(link.socket.speed.clone());
    let mut tuner = Tuner::new(settings);
    let mut stop = pin!(stop.fuse());
    poll_fn(|context| {
        if stop.as_mut().poll(context).is_ready() {
            connection.graceful_shutdown();
        }
        loop {
            while let Poll::Ready(accepted) = connection.poll_accept(context) {
                let Some((request, reply)) = accepted.transpose()? else {
                    return Poll::Ready(Ok(()));
                };
                let (head, stream) = request.into_parts();
                let body = incoming::body(&head.headers, stream, &receiving);
                let response = respond(Request::from_parts(head, body));
                spawn(send_response(response, reply, Arc::clone(&link)).map(drop));
            }
            keepalive.poll(context, &receiving)?;
            let tuner = tuner.as_mut();
            if !tuner.is_some_and(|tuner| tuner.poll(context, &receiving, &mut connection)) {
                unread.iter_mut().for_each(|unread| unread.count(context));
                return Poll::Pending;
            }
        }
    })
    .await
}

/// Awaits the response and sends it. An error means that the client has reset the stream or
/// disconnected.
async fn send_response(
    mut response: BoxFuture<'static, Response<Body>>,
    mut reply: SendResponse<Data>,
    link: Arc<ClientLink>,
) -> Result<(), h2::Error> {
    let responded = poll_fn(|context| match response.poll_unpin(context) {
        Poll::Ready(response) => Poll::Ready(Ok(response)),
        Poll::Pending => Poll::Ready(Err(h2::Error::from(ready!(reply.poll_reset(context))?))),
    });
    let (mut head, body) = responded.await?.into_parts();
    drop(response);
    let is_empty = body.is_end_stream();
    if !is_empty && let Some(length) = body.size_hint().exact() {
        head.headers.entry(CONTENT_LENGTH).or_insert(length.into());
    }
    let stream = reply.send_response(Response::from_parts(head, ()), is_empty)?;
    if is_empty {
        Ok(())
    } else {
        outgoing::send(
            body,
            stream,
            link.buffer_bytes(RESPONSE_FRAME_BYTES),
            Some(&link),
        )
        .await
    }
}
