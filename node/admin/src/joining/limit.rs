//! Limit of the calls to join, which anybody may begin.

use std::{sync::Arc, time::Duration};

use axum::{
    extract::{Request, State},
    middleware::Next,
    response::Response,
};
use tokio::{sync::Semaphore, time::timeout};
use tonic::Status;

/// Calls at once. Each holds up to 4 MiB before its proof is read.
const MAX_CONCURRENT_JOINS: usize = 32;
/// Deadline of a call: as long as a new node waits for its answer.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The calls under way on one port. Clones share them.
#[derive(Clone)]
pub struct Joins(Arc<Semaphore>);

impl Default for Joins {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(MAX_CONCURRENT_JOINS)))
    }
}

/// Middleware for a call to join: UNAVAILABLE if it is one too many, or takes too long.
pub async fn limit(State(joins): State<Joins>, request: Request, next: Next) -> Response {
    let Ok(_place) = joins.0.try_acquire() else {
        return Status::unavailable("too many concurrent join requests; try again").into_http();
    };
    let response = timeout(JOIN_TIMEOUT, next.run(request)).await;
    response.unwrap_or_else(|_| Status::unavailable("joining took too long; try again").into_http())
}
