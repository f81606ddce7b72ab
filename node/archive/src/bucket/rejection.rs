//! Converts S3 error responses to short messages.
//!
//! Only the error code and the region are taken from a response. The rest may repeat the access
//! key, the session token and the signature.

use http::{HeaderMap, StatusCode};

use super::location::is_name;

/// Returns `true` if a response says that the bucket exists and the object does not. Status 404
/// alone is not enough: a missing bucket, or a proxy without a route, must not be mistaken for lost
/// packs.
pub(super) fn is_missing_object(status: StatusCode, body: &str) -> bool {
    status == StatusCode::NOT_FOUND && element(body, "Code") == Some("NoSuchKey")
}

/// An error response, as the innermost cause of the library's errors.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub(super) struct Rejection {
    pub(super) status: StatusCode,
    pub(super) is_transient: bool,
    pub(super) text: String,
}

/// Returns `true` if the response asks the client to slow down.
pub(super) fn is_throttling(status: StatusCode, body: &str) -> bool {
    status == StatusCode::TOO_MANY_REQUESTS
        || element(body, "Code").is_some_and(|code| code.starts_with("SlowDown"))
}

/// Returns the reason why a successful listing response cannot be relied on, if there is one. The
/// library treats any page without a continuation token as the last page.
pub(super) fn listing_defect(body: &str) -> Option<&'static str> {
    if !body.contains("ListBucketResult") {
        return Some("the endpoint does not respond like an S3 service");
    }
    let has_token = body
        .split_once("<NextContinuationToken>")
        .is_some_and(|(_, rest)| !rest.starts_with('<'));
    (element(body, "IsTruncated") == Some("true") && !has_token).then_some(
        "the listing is incomplete, and has no continuation token; the service must support \
         ListObjectsV2",
    )
}

/// `true` if the same request may succeed a moment later.
pub(super) fn is_transient(status: StatusCode, body: &str) -> bool {
    let is_busy = [StatusCode::TOO_MANY_REQUESTS, StatusCode::REQUEST_TIMEOUT].contains(&status);
    let is_failing = status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED;
    is_busy || is_failing || element(body, "Code") == Some("RequestTimeout")
}

pub(super) fn explain(status: StatusCode, headers: &HeaderMap, body: &str) -> String {
    let code = element(body, "Code");
    let region = headers.get("x-amz-bucket-region");
    let region = region.and_then(|value| value.to_str().ok().filter(|text| is_name(text, 63)));
    let is_misdirected = status.is_redirection() || code == Some("AuthorizationHeaderMalformed");
    let cause = match (code, region.or_else(|| element(body, "Region"))) {
        (_, Some(region)) if is_misdirected => &format!("wrong region; use --region {region}"),
        _ if is_misdirected => "wrong region or endpoint",
        (Some("NoSuchBucket"), _) => "the bucket does not exist",
        (Some("InvalidAccessKeyId"), _) => "the access key is unknown",
        (Some("SignatureDoesNotMatch"), _) => "the secret key is wrong",
        (Some("ExpiredToken" | "InvalidToken"), _) => "the session token is invalid or has expired",
        (Some("RequestTimeTooSkewed"), _) => "this machine's clock differs from the bucket's",
        (Some("InvalidObjectState"), _) => "the object is in a cold storage class",
        (Some("InvalidRange"), _) => "the object is shorter than expected",
        _ if body.contains("WORM protected") || body.contains("object lock") => {
            "the object is locked"
        }
        _ if matches!(status.as_u16(), 401 | 403) => {
            "access is denied; check the credentials and their permissions"
        }
        _ if is_transient(status, body) => "the service is failing or overloaded",
        (Some(_), _) => "the request was rejected",
        (None, _) => "the endpoint does not respond like an S3 service",
    };
    with_code(cause, status, body)
}

pub(super) fn with_code(cause: &str, status: StatusCode, body: &str) -> String {
    match element(body, "Code") {
        Some(code) => format!("{cause} (HTTP {} {code})", status.as_u16()),
        None => format!("{cause} (HTTP {})", status.as_u16()),
    }
}

/// Returns the text of an XML element, if it is a single word.
fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    let (text, _) = rest.split_once('<')?;
    Some(text.trim()).filter(|text| is_name(text, 63))
}
