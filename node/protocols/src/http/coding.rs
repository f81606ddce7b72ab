//! Content codings of HTTP: whether a blob is sent as it is, or compressed by zstd.

use http::{
    HeaderMap, HeaderName, HeaderValue, StatusCode,
    header::{ACCEPT_ENCODING, CONTENT_ENCODING},
};

use super::error_status::Rejection;

/// Header value of the zstd content coding.
pub(super) const ZSTD: HeaderValue = HeaderValue::from_static("zstd");

/// Header with the uncompressed size of a compressed upload. The name comes from bazel-remote.
const SIZE: HeaderName = HeaderName::from_static("x-digest-sizebytes");

/// Returns `true` if the client lists zstd in `Accept-Encoding`.
pub(super) fn accepts_zstd(headers: &HeaderMap) -> bool {
    let values = headers.get_all(ACCEPT_ENCODING).into_iter();
    let codings = values.filter_map(|value| value.to_str().ok());
    codings.flat_map(|value| value.split(',')).any(|coding| {
        let (name, weight) = coding.split_once(';').unwrap_or((coding, ""));
        let weight = weight.trim().strip_prefix("q=");
        let is_rejected = weight.is_some_and(|weight| weight.parse() == Ok(0.0));
        name.trim().eq_ignore_ascii_case("zstd") && !is_rejected
    })
}

/// Returns the uncompressed size of a zstd-compressed upload, or `None` if the upload is not
/// compressed.
pub(super) fn uncompressed_size(headers: &HeaderMap) -> Result<Option<u64>, Rejection> {
    match headers.get(CONTENT_ENCODING).map(HeaderValue::as_bytes) {
        None | Some(b"" | b"identity") => return Ok(None),
        Some(b"zstd") => {}
        Some(_) => {
            let text = "uploads must be uncompressed, or compressed with zstd";
            let rejection = Rejection::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, text);
            return Err(rejection.with(ACCEPT_ENCODING, ZSTD));
        }
    }
    let size = headers.get(SIZE).and_then(|size| size.to_str().ok());
    let size = size.and_then(|size| size.parse().ok());
    size.map(Some).ok_or_else(|| {
        let text = "a compressed upload must state the uncompressed size in X-Digest-SizeBytes";
        Rejection::new(StatusCode::LENGTH_REQUIRED, text)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zstd_is_sent_only_to_those_who_name_it() {
        for (header, expected) in [
            ("zstd", true),
            ("gzip, deflate, br, zstd", true),
            ("gzip,ZSTD;q=0.5", true),
            ("zstd; q=1", true),
            ("zstd;q=0", false),
            ("zstd; q=0.000", false),
            ("gzip", false),
            ("*", false),
            ("", false),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(ACCEPT_ENCODING, HeaderValue::from_static(header));
            assert_eq!(accepts_zstd(&headers), expected, "{header}");
        }
        assert!(!accepts_zstd(&HeaderMap::new()));
    }
}
