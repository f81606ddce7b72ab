//! Bodies of HTTP uploads, with a place in the memory budget.

use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use http::request::Parts;
use http_body::Body as _;
use http_body_util::BodyExt;
use weir_server::listen::{
    admission::{
        Limits,
        call_memory::CallMemory,
        request::{AdmittedBody, Framing, TooLong},
    },
    request_end::DiscardBytes,
};

use super::error_status::Rejection;

/// Bytes of a rejected upload that are read and discarded.
const REJECTED_BYTES: u64 = 64 << 20;

/// The body of a request.
pub(super) struct UploadBody {
    inner: AdmittedBody<Body, Pieces>,
    memory: Arc<CallMemory>,
    /// Its length, unless it comes in pieces of unknown number.
    length: Option<u64>,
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

    /// The next bytes; none at the end. An interrupted upload ends with an error.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Rejection> {
        while let Some(frame) = self.inner.frame().await {
            if let Ok(data) = frame?.into_data()
                && !data.is_empty()
            {
                if let Some(bytes) = self.reserved.take() {
                    self.memory.cover(bytes);
                }
                return Ok(Some(data));
            }
        }
        Ok(None)
    }

    /// The part of the body that is discarded before the response, if it was not read. Many HTTP
    /// clients read no response before they have sent everything. Of a rejected upload it is only the
    /// first part: some would send for hours.
    pub(super) fn finish(self, is_accepted: bool) -> DiscardBytes {
        let length = self.length.filter(|_| is_accepted);
        DiscardBytes(length.unwrap_or(REJECTED_BYTES))
    }
}
