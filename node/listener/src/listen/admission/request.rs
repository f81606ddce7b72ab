//! Reads request bodies subject to the caller's rate limits and a stall timeout.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::poll;
use http::Extensions;
use http_body::Body;
use http_body_util::BodyExt;
use tokio::time::timeout;

use super::{
    Limits,
    backlog::Backlog,
    calls::{Call, CallPermit, Step},
    memory_budget::Overloaded,
    usage::Direction,
};
use crate::listen::{caller::Connection, notes::CallNotes};

/// The error for a message that exceeds the size limit of its protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("message of {bytes} bytes is over the limit of {limit_bytes} bytes")]
pub struct TooLong {
    pub bytes: u64,
    pub limit_bytes: u64,
}

/// An error while reading a request body. `E` is the error type of the wrapped body.
#[derive(Debug, thiserror::Error)]
pub enum RequestError<E> {
    #[error(transparent)]
    Body(E),
    #[error(transparent)]
    TooLong(#[from] TooLong),
    #[error(transparent)]
    Overloaded(#[from] Overloaded),
    #[error(
        "the client sent nothing for {} s (api.stall_seconds); nothing was stored",
        .0.as_secs()
    )]
    Stalled(Duration),
    /// The temporary file that buffers the request has failed.
    #[error(transparent)]
    Backlog(#[from] weir_core::Error),
}

/// A request body that is read subject to the caller's rate limits and a stall timeout.
pub struct RequestBody<B> {
    inner: B,
    limits: Arc<Limits>,
    call: Arc<Call>,
    notes: Option<Arc<CallNotes>>,
    /// The number of bytes read since the last pause.
    unpaced: u64,
    /// The size of the previous read.
    last_read: u64,
}

impl<B: Body<Data = Bytes> + Unpin> RequestBody<B> {
    pub fn new(inner: B, permit: &CallPermit, request: &Extensions) -> Self {
        Self {
            inner,
            limits: Arc::clone(&permit.limits),
            call: Arc::clone(&permit.call),
            notes: request
                .get::<Connection>()
                .and_then(|connection| connection.notes.clone()),
            unpaced: 0,
            last_read: 0,
        }
    }

    pub fn call(&self) -> &Arc<Call> {
        &self.call
    }

    /// Creates an empty backlog for the bytes of this request.
    pub fn backlog(&self) -> Backlog {
        self.limits.backlog(Some(&self.call))
    }

    /// Returns the next bytes, or `None` at the end of the body. An interrupted request ends with
    /// an error.
    pub async fn next(&mut self) -> Result<Option<Bytes>, RequestError<B::Error>> {
        if self.unpaced > 0
            && let Some(pause) =
                self.call
                    .pause(&self.limits, Step::Received(self.last_read), self.unpaced)
        {
            self.unpaced = 0;
            pause.await;
        }
        self.unpaced %= super::calls::BYTES_PER_YIELD;
        loop {
            let mut frame = self.inner.frame();
            let stall = self.limits.stall;
            let frame = match poll!(&mut frame) {
                std::task::Poll::Ready(frame) => frame,
                std::task::Poll::Pending => {
                    let frame = timeout(stall, frame).await;
                    frame.map_err(|_| RequestError::Stalled(stall))?
                }
            };
            let Some(frame) = frame.transpose().map_err(RequestError::Body)? else {
                return Ok(None);
            };
            if let Some(data) = frame.into_data().ok().filter(|data| !data.is_empty()) {
                let bytes = data.len() as u64;
                self.unpaced += bytes;
                self.last_read = bytes;
                self.call.add_bytes(Direction::Received, bytes);
                self.notes
                    .iter()
                    .for_each(|notes| notes.add_received(bytes));
                return Ok(Some(data));
            }
        }
    }
}
