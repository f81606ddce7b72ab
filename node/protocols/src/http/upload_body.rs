//! Bodies of HTTP uploads.

use axum::body::Body;
use bytes::Bytes;
use http::request::Parts;
use http_body::Body as _;
use weir_listener::listen::{
    admission::{
        COPIES,
        calls::CallPermit,
        request::{RequestBody, RequestError},
    },
    request_end::DiscardBytes,
};

use super::error_status::Rejection;

/// Maximum number of bytes of a rejected upload that are read and discarded.
const MAX_DISCARDED_BYTES: u64 = 64 << 20;

/// The body of a request. With `Expect: 100-continue`, the first read makes the client send the
/// body, so all checks that may reject the request must come first.
pub(super) struct UploadBody {
    inner: RequestBody<Body>,
    /// Length of the body, or `None` if the client did not announce it.
    length: Option<u64>,
}

impl UploadBody {
    pub(super) fn new(head: &Parts, body: Body, permit: &CallPermit) -> Self {
        Self {
            length: body.size_hint().exact(),
            inner: RequestBody::new(body, permit, &head.extensions),
        }
    }

    /// Returns the length of the body, if the client announced it.
    pub(super) fn length(&self) -> Option<u64> {
        self.length
    }

    /// Returns the next bytes, or `None` at the end of the body. An interrupted upload ends with an
    /// error.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Rejection> {
        Ok(self.inner.next().await?)
    }

    /// Reads the whole body, or returns `None` if it exceeds `limit` bytes. Each byte counts
    /// `weight` times against the memory budget until the response is sent.
    pub(super) async fn read(
        &mut self,
        limit: u64,
        weight: u64,
    ) -> Result<Option<Bytes>, RequestError<axum::Error>> {
        let max_bytes = self.length.unwrap_or(limit);
        if max_bytes > limit {
            return Ok(None);
        }
        let mut backlog = self.inner.backlog();
        while let Some(data) = self.inner.next().await? {
            if backlog.len() + data.len() as u64 > limit {
                return Ok(None);
            }
            backlog.push(data, max_bytes * weight * COPIES).await?;
        }
        let permit = backlog.admit(backlog.len() * weight * COPIES).await?;
        self.inner.call().hold_message(Some(permit));
        Ok(Some(backlog.into_bytes().await?))
    }

    /// Returns how much of the unread body to discard before responding. Many HTTP clients do not
    /// read the response until they have sent everything. Only the start of a rejected upload is
    /// discarded, because some clients would keep sending for hours.
    pub(super) fn finish(self, is_accepted: bool) -> DiscardBytes {
        let length = self.length.filter(|_| is_accepted);
        DiscardBytes(length.unwrap_or(MAX_DISCARDED_BYTES))
    }
}
