//! Tells the caller of a slow read that it is making progress, by sending empty messages.
//!
//! The caller then neither hedges nor times out.

use std::{task::Poll, time::Duration};

use futures::{
    StreamExt, TryFutureExt, TryStreamExt,
    stream::{self, BoxStream},
};
use tokio::time::Instant;
use tonic::{Response, Status};
use weir_core::{Error, progress};

use super::codec::error::status_of;

/// Minimum time between a message and the next heartbeat.
const MIN_INTERVAL: Duration = Duration::from_millis(25);

/// Responds with the messages of the stream that `open` returns, and with heartbeats while either
/// reports progress. An error before the first message fails the call without opening a stream.
pub(super) async fn respond<M: Default + Send + 'static>(
    open: impl Future<Output = Result<BoxStream<'static, Result<M, Error>>, Error>> + Send + 'static,
) -> Result<Response<BoxStream<'static, Result<M, Status>>>, Status> {
    let mut messages = Box::pin(open.try_flatten_stream());
    let mut last_sent = Instant::now();
    let mut with_heartbeats = stream::poll_fn(move |context| {
        let next = match progress::observe(|| messages.poll_next_unpin(context)) {
            (Poll::Ready(next), _) => next,
            (Poll::Pending, true) if last_sent.elapsed() >= MIN_INTERVAL => Some(Ok(M::default())),
            (Poll::Pending, _) => return Poll::Pending,
        };
        last_sent = Instant::now();
        Poll::Ready(next)
    })
    .map_err(|error| status_of(&error))
    .fuse();
    let first = stream::iter(with_heartbeats.try_next().await?.map(Ok));
    Ok(Response::new(first.chain(with_heartbeats).boxed()))
}
