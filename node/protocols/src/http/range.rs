//! Range requests (RFC 9110, section 14) for blobs and values.

use axum::body::Body;
use headers::{ContentLength, ContentRange, ETag, HeaderMapExt, IfRange};
use http::{HeaderMap, Response, StatusCode, header::RANGE};
use http_range_header::{RangeUnsatisfiableError, parse_range_header};
use weir_core::blob::ByteRange;

use super::error_status::Rejection;

/// The byte range that a response contains.
pub(super) struct Selection {
    pub(super) range: ByteRange,
    pub(super) length: u64,
    /// The `Content-Range` header, or `None` if the whole content is sent.
    content_range: Option<ContentRange>,
}

impl Selection {
    /// Parses `Range` and `If-Range`. Selects the whole content if the request has several ranges
    /// or a malformed one.
    pub(super) fn of(
        size: u64,
        tag: Option<&ETag>,
        headers: &HeaderMap,
    ) -> Result<Self, Rejection> {
        let whole = Self {
            range: ByteRange::ALL,
            length: size,
            content_range: None,
        };
        let condition: Option<IfRange> = headers.typed_get();
        if condition.is_some_and(|condition| condition.is_modified(tag, None)) {
            return Ok(whole);
        }
        let range = headers.get(RANGE).and_then(|range| range.to_str().ok());
        let ranges = match range.map(|range| parse_range_header(range)?.validate(size)) {
            Some(Err(RangeUnsatisfiableError::Unsatisfiable)) => {
                let text = format!("the range is outside the content, which has {size} bytes");
                let rejection = Rejection::new(StatusCode::RANGE_NOT_SATISFIABLE, text);
                return Err(rejection.with_header(ContentRange::unsatisfied_bytes(size)));
            }
            Some(Ok(ranges)) if size > 0 => ranges,
            _ => return Ok(whole),
        };
        let [only] = &ranges[..] else {
            return Ok(whole);
        };
        let offset = *only.start();
        let length = only.end() - only.start() + 1;
        Ok(match ContentRange::bytes(only.clone(), size) {
            Ok(content_range) => Self {
                range: ByteRange { offset, length },
                length,
                content_range: Some(content_range),
            },
            Err(_) => whole,
        })
    }

    /// Sets the status and the length of the response.
    pub(super) fn describe(&self, response: &mut Response<Body>) {
        if let Some(content_range) = &self.content_range {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
            response.headers_mut().typed_insert(content_range.clone());
        }
        let length = ContentLength(self.length);
        response.headers_mut().typed_insert(length);
    }
}
