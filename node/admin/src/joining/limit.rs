//! Limits the number and duration of join calls, which unauthenticated callers can start.

use std::{sync::Arc, time::Duration};

use axum::{
    extract::{Request, State},
    middleware::Next,
    response::Response,
};
use tokio::{sync::Semaphore, time::timeout};
use tonic::Status;

/// Maximum number of concurrent join calls. Each can hold up to 4 MiB before its proof is checked.
const MAX_CONCURRENT_JOINS: usize = 32;
/// Timeout of a join call, the same as the time that a new node waits for the response.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Permits for the join calls in progress on one port. Clones share them.
#[derive(Clone)]
pub struct Joins(Arc<Semaphore>);

impl Default for Joins {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(MAX_CONCURRENT_JOINS)))
    }
}

/// Middleware for join calls. Responds with UNAVAILABLE if there are too many concurrent calls, or
/// if the call takes too long.
pub async fn limit(State(joins): State<Joins>, request: Request, next: Next) -> Response {
    let Ok(_place) = joins.0.try_acquire() else {
        return Status::unavailable("too many concurrent join requests; try again").into_http();
    };
    let response = timeout(JOIN_TIMEOUT, next.run(request)).await;
    response.unwrap_or_else(|_| Status::unavailable("joining took too long; try again").into_http())
}
