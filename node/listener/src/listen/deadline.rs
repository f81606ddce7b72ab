//! Enforces the deadline that a gRPC client sets for the start of its response (`grpc-timeout`).

use std::time::Duration;

use futures::{FutureExt, future::BoxFuture};
use http::{HeaderMap, Request, Response};
use tokio::time::timeout;
use tonic::{Status, TimeoutExpired, body::Body};

/// Responds to a request, or cancels it at its deadline.
pub(super) fn with_deadline(
    request: Request<Body>,
    respond: impl FnOnce(Request<Body>) -> BoxFuture<'static, Response<Body>>,
) -> BoxFuture<'static, Response<Body>> {
    let Some(limit) = deadline_of(request.headers()) else {
        return respond(request);
    };
    let expired = |_| Status::cancelled(TimeoutExpired(()).to_string()).into_http();
    let response = timeout(limit, respond(request));
    response
        .map(move |result| result.unwrap_or_else(expired))
        .boxed()
}

pub(super) fn deadline_of(headers: &HeaderMap) -> Option<Duration> {
    parse(headers.get("grpc-timeout")?.to_str().ok()?)
}

/// Parses a `grpc-timeout` value of at most eight digits and a unit. Anything else means no
/// deadline.
fn parse(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let count: u32 = digits.parse().ok().filter(|_| digits.len() <= 8)?;
    let unit = match unit {
        "H" => Duration::from_secs(3_600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    Some(unit * count)
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::time::Instant;
    use tonic::Code;

    use super::*;

    #[test]
    fn only_valid_timeouts_are_deadlines() {
        assert_eq!(parse("3M"), Some(Duration::from_secs(180)));
        assert_eq!(parse("99999999u"), Some(Duration::from_micros(99_999_999)));
        for text in ["", "S", "5", "5s", "-5S", "123456789n", "5é"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_is_cancelled_at_its_deadline() {
        let request = Request::builder().header("grpc-timeout", "7S");
        let request = request.body(Body::empty()).unwrap();
        let start = Instant::now();
        let response = with_deadline(request, |_| pending().boxed()).await;
        let status = Status::from_header_map(response.headers()).unwrap();
        assert_eq!(status.code(), Code::Cancelled);
        assert_eq!(start.elapsed().as_secs(), 7);
    }
}
