//! Bodies of HTTP uploads.

use axum::body::Body;
use bytes::Bytes;
use http::request::Parts;
use http_body::Body as _;
use weir_server::listen::{
    admission::{
        COPIES,
        calls::CallPermit,
        request::{RequestBody, RequestError},
    },
    request_end::DiscardBytes,
};

use super::error_status::Rejection;

/// Bytes of a rejected upload that are read and discarded.
const REJECTED_BYTES: u64 = 64 << 20;

/// The body of a request. Reading it is what asks a client for it (`Expect: 100-continue`), so
/// whatever may reject the request comes first.
pub(super) struct UploadBody {
    inner: RequestBody<Body>,
    /// Its length, unless it comes in pieces of unknown number.
    length: Option<u64>,
}

impl UploadBody {
    pub(super) fn new(head: &Parts, body: Body, permit: &CallPermit) -> Self {
        Self {
            length: body.size_hint().exact(),
            inner: RequestBody::new(body, permit, &head.extensions),
        }
    }

    /// The length, if the client has told it beforehand.
    pub(super) fn length(&self) -> Option<u64> {
        self.length
    }

    /// The next bytes; none at the end. An interrupted upload ends with an error.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Rejection> {
        Ok(self.inner.next().await?)
    }

    /// All bytes, each of which counts `weight` times in the memory budget until the response; none
    /// if they are more than `limit`.
    pub(super) async fn read(
        &mut self,
        limit: u64,
        weight: u64,
    ) -> Result<Option<Bytes>, RequestError<axum::Error>> {
        let most = self.length.unwrap_or(limit);
        if most > limit {
            return Ok(None);
        }
        let mut backlog = self.inner.backlog();
        while let Some(data) = self.inner.next().await? {
            if backlog.len() + data.len() as u64 > limit {
                return Ok(None);
            }
            backlog.push(data, most * weight * COPIES).await?;
        }
        let permit = backlog.admit(backlog.len() * weight * COPIES).await?;
        self.inner.call().hold_message(Some(permit));
        Ok(Some(backlog.into_bytes().await?))
    }

    /// The part of the body that is discarded before the response, if it was not read. Many HTTP
    /// clients read no response before they have sent everything. Of a rejected upload it is only the
    /// first part: some would send for hours.
    pub(super) fn finish(self, is_accepted: bool) -> DiscardBytes {
        let length = self.length.filter(|_| is_accepted);
        DiscardBytes(length.unwrap_or(REJECTED_BYTES))
    }
}
