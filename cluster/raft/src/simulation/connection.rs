//! A simulated connection, which carries one node's calls to another node's services.

use std::{
    sync::Weak,
    task::{Context, Poll},
};

use futures::{FutureExt, future::BoxFuture};
use http::{Request, Response};
use http_body_util::{BodyExt, StreamBody};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Status, body::Body};
use tower::{Service, ServiceExt};

use super::network::{Listener, Network};

/// Maximum number of stream messages buffered between the two ends.
const AHEAD: usize = 4;

/// A simulated connection. Clones refer to the same connection.
#[derive(Clone)]
pub(super) struct Connection {
    pub(super) network: Network,
    pub(super) from: usize,
    pub(super) to: usize,
    pub(super) far: Weak<Listener>,
    pub(super) broken: CancellationToken,
}

type Responder = oneshot::Sender<Response<Body>>;

fn broke() -> Status {
    Status::unavailable("the connection broke")
}

impl Service<Request<Body>> for Connection {
    type Response = Response<Body>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Response<Body>, Status>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let (responder, response_receiver) = oneshot::channel();
        if !self.broken.is_cancelled() {
            // Serve the call in a separate task, which keeps running briefly if the caller cancels.
            tokio::spawn(self.clone().serve(request, responder));
        }
        async move { response_receiver.await.map_err(|_| broke()) }.boxed()
    }
}

impl Connection {
    /// Runs a call on the remote node, until it completes, the connection breaks or the caller
    /// cancels. A cancellation is delayed like any other message.
    async fn serve(self, request: Request<Body>, mut responder: Responder) {
        // The simulation has ended.
        let Some(far) = self.far.upgrade() else {
            return;
        };
        let from = self.from;
        let to = self.to;
        let path = request.uri().path();
        let what = path.rsplit('/').next().unwrap_or_default().to_owned();
        let serving = async {
            self.network.pass(from, to).await;
            self.network.arrived(from, to, &what);
            let request = request.map(|body| self.forward_body((from, to), what.clone(), body));
            let serving = far.services.clone().oneshot(request);
            let response = tokio::select! {
                biased;
                // A node that has lost power sends no error to the caller.
                () = far.life.cancelled() => std::future::pending().await,
                response = serving => response,
            };
            self.network.pass(to, from).await;
            self.network
                .arrived(to, from, &format!("{what} is answered"));
            response
        };
        let given_up = async {
            responder.closed().await;
            self.network.pass(from, to).await;
        };
        let response = tokio::select! {
            biased;
            () = self.broken.cancelled() => return,
            () = given_up => return,
            response = serving => response,
        };
        let Ok(response) = response;
        // The caller may have cancelled in the meantime.
        let _ = responder.send(response.map(|body| self.forward_body((to, from), what, body)));
    }

    /// Forwards the remaining messages of a call to the other side, with simulated delays.
    fn forward_body(&self, (from, to): (usize, usize), what: String, mut body: Body) -> Body {
        let (sender, receiver) = mpsc::channel(AHEAD);
        let network = self.network.clone();
        let broken = self.broken.clone();
        tokio::spawn(async move {
            let forwarding = async {
                let mut is_first = true;
                while let Some(frame) = body.frame().await {
                    if !is_first && frame.as_ref().is_ok_and(|frame| frame.is_data()) {
                        network.pass(from, to).await;
                        network.arrived(from, to, &what);
                    }
                    is_first = false;
                    if sender.send(frame).await.is_err() {
                        return;
                    }
                }
            };
            let is_broken = tokio::select! {
                biased;
                () = broken.cancelled() => true,
                () = sender.closed() => false,
                () = forwarding => false,
            };
            if is_broken {
                // Even if the channel is full or closed, the receiver sees that the stream has
                // ended.
                let _ = sender.try_send(Err(broke()));
            }
        });
        Body::new(StreamBody::new(ReceiverStream::new(receiver)))
    }
}
