//! Holds back the end of a call that has withdrawn something, until that is in force on every node.
//!
//! [`propose`](crate::attribution::propose) notes such a change, so no method can forget to wait. A
//! call with many changes waits once, after the nodes that respond have all of them.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use axum::{
    body::Body,
    extract::{Request, State},
    middleware::Next,
    response::Response,
};
use futures::TryStreamExt;
use http::HeaderMap;
use http_body_util::{BodyStream, StreamBody};
use tonic::Status;
use weir_core::task::REQUESTER;
use weir_metadata::consensus::Consensus;

/// Middleware for the gRPC services of the admin port, inside [`Attributed`](crate::attribution::Attributed).
pub(crate) async fn wait_for_nodes(
    State(consensus): State<Arc<dyn Consensus>>,
    request: Request,
    next: Next,
) -> Response {
    let requester = REQUESTER.get();
    let response = next.run(request).await;
    if http_body::Body::size_hint(response.body())
        .exact()
        .is_some()
    {
        return response;
    }
    response.map(|body| {
        let frames = BodyStream::new(body).and_then(move |mut frame| {
            let consensus = Arc::clone(&consensus);
            let requester = Arc::clone(&requester);
            async move {
                if let Some(trailers) = frame.trailers_mut()
                    && requester.has_withdrawn.load(Relaxed)
                {
                    confirm(&*consensus, trailers).await;
                }
                Ok(frame)
            }
        });
        Body::new(StreamBody::new(frames))
    })
}

/// Waits for all nodes, and replaces the call's status if that fails.
async fn confirm(consensus: &dyn Consensus, trailers: &mut HeaderMap) {
    if let Err(error) = consensus.enforced().await {
        let message = format!("the change is made, but may not be in force on every node: {error}");
        // A message without metadata is always a valid header.
        let _ = Status::unavailable(message).add_header(trailers);
    }
}
