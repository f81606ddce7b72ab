//! The client side of an HTTP/2 connection.

use std::{future::poll_fn, sync::Arc, task::Poll};

use futures::FutureExt;
use h2::client::{Builder, SendRequest};
use http::{Request, Response};
use http_body::Body as _;
use http_body_util::BodyExt;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::{Status, body::Body, codegen::StdError};
use weir_core::task::{AbortOnDrop, spawn};

use super::{
    FRAME_BYTES, HEADER_BYTES, Http2Settings,
    batched_writes::BatchedWrites,
    incoming::{self, status_of},
    keepalive::Keepalive,
    outgoing::{self, Data},
    prefixes::prefixes_apart,
    receiving::Receiving,
    tuner::Tuner,
};

/// A handle for sending requests on a connection. The connection closes when all clones and their
/// requests have been dropped.
#[derive(Clone)]
pub struct Client {
    sender: SendRequest<Data>,
    receiving: Arc<Receiving>,
}

impl Client {
    /// Performs the HTTP/2 handshake on `stream` and spawns the connection's task.
    pub async fn start(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        settings: &Http2Settings,
    ) -> Result<Self, h2::Error> {
        let handshake = Builder::new()
            .initial_window_size(settings.stream_window)
            .initial_connection_window_size(settings.connection_window())
            .max_frame_size(FRAME_BYTES)
            .max_header_list_size(HEADER_BYTES)
            .enable_push(false)
            .handshake(BatchedWrites::new(stream));
        let (sender, mut connection) = handshake.await?;
        let receiving = Arc::new(Receiving::new(settings.stream_window));
        let mut keepalive = Keepalive::new(settings, connection.ping_pong());
        let mut tuner = Tuner::new(settings);
        let shared = Arc::clone(&receiving);
        let running = poll_fn(move |context| {
            while connection.poll_unpin(context)?.is_pending() {
                keepalive.poll(context, &shared)?;
                let tuner = tuner.as_mut();
                if !tuner.is_some_and(|tuner| tuner.poll(context, &shared, &mut connection)) {
                    return Poll::Pending;
                }
            }
            Poll::Ready(Ok::<_, StdError>(()))
        });
        spawn(async move {
            if let Err(error) = running.await {
                tracing::debug!(%error, "a connection to another node failed");
            }
        });
        Ok(Self { sender, receiving })
    }

    /// Waits until the connection can accept a request. Returns `None` if it is closed or closing.
    pub async fn ready(mut self) -> Option<Self> {
        let ready = poll_fn(|context| self.sender.poll_ready(context)).await;
        ready.ok().map(|()| self)
    }

    /// Sends a request, after [`Self::ready`]. Dropping the future or the response cancels it.
    pub async fn send(mut self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let (head, body) = request.into_parts();
        let head = Request::from_parts(head, ());
        let is_empty = body.is_end_stream();
        let sent = self.sender.send_request(head, is_empty);
        let (response, stream) = sent.map_err(status_of)?;
        // Send errors also surface in the response. Most bodies are sent immediately and need no
        // task.
        let mut sending = outgoing::send(body, stream, usize::MAX, None)
            .map(drop)
            .boxed();
        let is_sent = is_empty || (&mut sending).now_or_never().is_some();
        let task = (!is_sent).then(|| AbortOnDrop(spawn(sending)));
        let (head, stream) = response.await.map_err(status_of)?.into_parts();
        let mut body = prefixes_apart(incoming::body(&head.headers, stream, &self.receiving));
        if let Some(task) = task {
            body = Body::new(body.map_err(move |error| {
                let _held = &task;
                error
            }));
        }
        Ok(Response::from_parts(head, body))
    }
}
