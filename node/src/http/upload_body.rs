//! Bodies of HTTP uploads: with a place in the memory budget, and read to their end.

use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use http::{StatusCode, header::EXPECT, request::Parts};
use http_body::Body as _;
use http_body_util::BodyExt;

use super::error_status::Rejection;
use crate::listen::admission::{
    Limits,
    call_memory::CallMemory,
    request::{AdmittedBody, Framing, TooLong},
};

/// Bytes of a refused upload that are read and discarded.
const REFUSED_BYTES: u64 = 64 << 20;

/// The body of a request.
pub(super) struct UploadBody {
    inner: AdmittedBody<Body, Pieces>,
    memory: Arc<CallMemory>,
    /// Its length, unless it comes in pieces of unknown number.
    length: Option<u64>,
    received: u64,
    /// `true` while the client waits to be asked for the body.
    is_held_back: bool,
    reserved: Option<u64>,
}

/// Each piece that arrives counts as a message.
struct Pieces;

impl Framing for Pieces {
    fn scan(&mut self, data: &[u8]) -> Result<u64, TooLong> {
        Ok(data.len() as u64)
    }
}

impl UploadBody {
    pub(super) fn new(head: &Parts, body: Body, limits: &Arc<Limits>) -> Self {
        let memory = Arc::new(CallMemory::default());
        let length = body.size_hint().exact();
        Self {
            inner: AdmittedBody::new(body, &head.extensions, Pieces, limits, 0, memory.clone()),
            memory,
            length,
            received: 0,
            is_held_back: head.headers.contains_key(EXPECT),
            reserved: None,
        }
    }

    /// The length, if the client has told it beforehand.
    pub(super) fn length(&self) -> Option<u64> {
        self.length
    }

    /// Takes memory for so many bytes with the first of them: they are kept until
    /// [`Self::release`].
    pub(super) fn reserve(&mut self, bytes: u64) {
        self.inner.set_first_bytes(bytes);
        self.reserved = Some(bytes);
    }

    /// Returns the memory; further bytes are passed on as they come.
    pub(super) fn release(&self) {
        self.memory.release();
    }

    /// The next bytes; none at the end.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Rejection> {
        self.is_held_back = false;
        while let Some(frame) = self.inner.frame().await {
            if let Ok(data) = frame?.into_data()
                && !data.is_empty()
            {
                if let Some(bytes) = self.reserved.take() {
                    self.memory.cover(bytes);
                }
                self.received += data.len() as u64;
                return Ok(Some(data));
            }
        }
        // A stream of HTTP/2 that is reset with NO_ERROR ends without an error.
        if self.length.is_some_and(|length| self.received < length) {
            let text = "the upload ended before its Content-Length; nothing was stored";
            return Err(Rejection::new(StatusCode::BAD_REQUEST, text));
        }
        Ok(None)
    }

    /// Reads and discards what is left, before the answer. HTTP/1.1 ends a connection on which
    /// the client still sends, and with it an answer that the client has not read yet.
    ///
    /// A client that waits to be asked for the body gets its answer at once, and of a refused
    /// upload only the first part is read: some clients would send for hours.
    pub(super) async fn finish(&mut self, is_accepted: bool) {
        if self.is_held_back {
            return;
        }
        self.release();
        let limit = match self.length {
            Some(length) if is_accepted => length,
            _ => REFUSED_BYTES,
        };
        let mut discarded = 0;
        while discarded < limit {
            match self.next().await {
                Ok(Some(data)) => discarded += data.len() as u64,
                Ok(None) | Err(_) => return,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        convert::Infallible,
        pin::Pin,
        task::{Context, Poll},
    };

    use http_body::{Frame, SizeHint};

    use super::*;
    use crate::config::ApiConfig;

    /// A body of eight bytes as it arrives when its stream is reset with NO_ERROR.
    struct Reset(Option<Bytes>);

    impl http_body::Body for Reset {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            Poll::Ready(self.0.take().map(Frame::data).map(Ok))
        }

        fn size_hint(&self) -> SizeHint {
            SizeHint::with_exact(8)
        }
    }

    #[tokio::test]
    async fn half_of_a_body_is_not_taken_for_all() {
        let body = Body::new(Reset(Some("half".into())));
        let (head, body) = http::Request::new(body).into_parts();
        let mut body = UploadBody::new(&head, body, &Limits::new(&ApiConfig::default()));
        assert_eq!(body.next().await.unwrap().unwrap(), "half");
        assert_eq!(body.next().await.unwrap_err().into_response().status(), 400);
    }
}
