//! Protects: each call is counted once, with the status that its caller saw.

use std::future::pending;

use bytes::Bytes;
use futures::{FutureExt, stream};
use http_body_util::{BodyExt, StreamBody};
use prometheus_client::{encoding::prometheus_text, registry::Registry};
use tower::{ServiceExt, service_fn};

use super::*;
use crate::telemetry::metrics::Metrics;

const WRITE: &str = "/google.bytestream.ByteStream/Write";

/// Where a response carries its gRPC status.
#[derive(Clone, Copy)]
enum Status {
    /// An error without a body.
    InHeaders(&'static str),
    InTrailers(&'static str),
    Nowhere,
}

/// What the client does with the response.
#[derive(Clone, Copy)]
enum Client {
    Reads,
    LeavesInTheMiddle,
    LeavesBefore,
}

fn grpc_status(code: &str) -> HeaderMap {
    HeaderMap::from_iter([(GRPC_STATUS.parse().unwrap(), code.parse().unwrap())])
}

/// Sends one request, and returns the series in which it was counted.
async fn counted(request: Request<()>, status: Status, client: Client) -> String {
    let metrics = Metrics::default();
    let layer = RequestLayer::new(&metrics, Callers::Clients);
    let service = layer.layer(service_fn(async |_: Request<()>| {
        if let Client::LeavesBefore = client {
            pending::<()>().await;
        }
        let data = Ok::<_, Infallible>(Frame::data(Bytes::from_static(b"abc")));
        let trailers = match status {
            Status::InTrailers(code) => Some(Ok(Frame::trailers(grpc_status(code)))),
            _ => None,
        };
        let body = StreamBody::new(stream::iter([data].into_iter().chain(trailers)));
        let mut response = Response::new(body);
        if let Status::InHeaders(code) = status {
            *response.headers_mut() = grpc_status(code);
        }
        Ok::<_, Infallible>(response)
    }));
    let response = service.oneshot(request);
    match client {
        Client::Reads => _ = response.await.unwrap().collect().await.unwrap(),
        Client::LeavesInTheMiddle => _ = response.await.unwrap().frame().await.unwrap(),
        Client::LeavesBefore => assert!(response.now_or_never().is_none()),
    }
    let mut page = Registry::default();
    let mut text = String::new();
    metrics.register(&mut page);
    prometheus_text::encode(&mut text, &page).unwrap();
    let series = text.lines().filter_map(|line| {
        let count = line.strip_prefix("requests_seconds_count")?;
        (!count.ends_with(" 0")).then_some(count)
    });
    series.collect()
}

#[tokio::test]
async fn each_call_is_counted_once_with_its_status() {
    use Client::{LeavesBefore, LeavesInTheMiddle, Reads};
    use Status::{InHeaders, InTrailers, Nowhere};
    for (path, status, client, expected) in [
        (WRITE, InTrailers("0"), Reads, "ByteStream Write OK"),
        (WRITE, InHeaders("5"), Reads, "ByteStream Write NOT_FOUND"),
        (WRITE, Nowhere, Reads, "ByteStream Write UNKNOWN"),
        (
            WRITE,
            InTrailers("0"),
            LeavesInTheMiddle,
            "ByteStream Write CANCELLED",
        ),
        (WRITE, Nowhere, LeavesBefore, "ByteStream Write CANCELLED"),
        (
            "/a.B/C",
            InTrailers("12"),
            Reads,
            "other other UNIMPLEMENTED",
        ),
        ("/metrics", Nowhere, Reads, "http GET 2xx"),
    ] {
        let request = Request::get(path);
        let request = match path {
            "/metrics" => request,
            _ => request.header(CONTENT_TYPE, "application/grpc+proto"),
        };
        let series = counted(request.body(()).unwrap(), status, client).await;
        let [service, method, code] = Vec::from_iter(expected.split(' '))[..] else {
            panic!("{expected}");
        };
        let labels = format!("{{service=\"{service}\",method=\"{method}\",code=\"{code}\"}} 1");
        assert_eq!(series, labels);
    }
}
