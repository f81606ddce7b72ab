//! Protects: a message is charged to the memory budget when it is complete, not when its length is
//! announced.

use std::time::Duration;

use futures::{FutureExt, stream};
use http_body_util::BodyExt;
use weir_listener::config::ApiConfig;

use super::*;

const MIB: u64 = 1 << 20;

/// Builds a request that announces a message of `announced` bytes and sends `sent` of them. The
/// body may then end.
fn request(path: &'static str, announced: u64, sent: u64) -> Request<Body> {
    let prefix = [&[0][..], &(announced as u32).to_be_bytes()].concat();
    let frames =
        [prefix, vec![0; sent as usize]].map(|bytes| Ok::<_, Infallible>(Bytes::from(bytes)));
    let silence = stream::pending().take(usize::from(sent < announced));
    let body = Body::new(axum::body::Body::from_stream(
        stream::iter(frames).chain(silence),
    ));
    let request = Request::builder()
        .uri(path)
        .header("content-type", "application/grpc");
    request.body(body).unwrap()
}

/// A handler that reads its request and then never returns.
async fn work(request: Request<Body>) -> Result<Response<Body>, Infallible> {
    request.into_body().collect().await.unwrap();
    std::future::pending().await
}

fn used(limits: &Limits) -> u64 {
    let mut shares = limits.memory_in_use().into_iter();
    shares.find(|(name, _)| *name == "requests").unwrap().1
}

#[tokio::test(start_paused = true)]
async fn a_message_costs_the_bytes_that_have_come_until_it_is_complete() {
    let limits = Limits::new(&ApiConfig::within(64 << 30));
    let mut service = Admission::new(tower::service_fn(work), &limits, 64 << 20);
    for (path, announced, sent, expected) in [
        ("/Cas/BatchUpdateBlobs", 64 * MIB, 0, 0),
        ("/Cas/BatchUpdateBlobs", 64 * MIB, MIB, MIB),
        ("/Cas/BatchUpdateBlobs", MIB, MIB, 4 * MIB),
        ("/Cas/FindMissingBlobs", 4_000, 4_000, 0),
        // Each message may decode to 24 MiB of empty qualifiers.
        ("/Fetch/FetchBlob", MIB, MIB, 32 * MIB),
    ] {
        let mut call = service.call(request(path, announced, sent));
        assert!((&mut call).now_or_never().is_none());
        assert_eq!(
            used(&limits) / 1_024,
            expected / 1_024,
            "{path}: {sent} of {announced}"
        );
    }
    assert_eq!(used(&limits), 0);
}

#[tokio::test(start_paused = true)]
async fn a_complete_message_waits_for_memory_and_is_rejected_in_the_end() {
    let limits = Limits::new(&ApiConfig::within(1 << 30));
    let respond = async |request: Request<Body>| {
        let status = request.into_body().collect().await.err();
        Ok(status.unwrap_or_else(|| Status::ok("")).into_http())
    };
    let mut service = Admission::new(tower::service_fn(respond), &limits, 4 << 20);
    let mut code = async |bytes| {
        let start = tokio::time::Instant::now();
        let response = service
            .call(request("/Cas/BatchUpdateBlobs", bytes, bytes))
            .await;
        let status = Status::from_header_map(response.unwrap().headers()).unwrap();
        (status.code(), start.elapsed())
    };
    let _bulk = limits.requests.for_the_node().acquire(u64::MAX).await;
    assert_eq!(code(50_000).await, (tonic::Code::Ok, Duration::ZERO));
    assert_eq!(
        code(MIB).await,
        (tonic::Code::ResourceExhausted, Duration::from_secs(60))
    );
}

#[tokio::test(start_paused = true)]
async fn messages_on_the_admin_port_take_memory_and_pages_do_not() {
    let handler = async |body: axum::body::Body| {
        drop(body.collect().await);
        std::future::pending::<()>().await;
    };
    let limits = Limits::new(&ApiConfig::within(64 << 30));
    let routes = admit_operators(Routes::from(axum::Router::new().fallback(handler)), &limits);
    for (is_grpc, expected) in [(true, 4 * MIB), (false, 0)] {
        let mut request = request("/Admin/SetAccess", MIB, MIB);
        if !is_grpc {
            request.headers_mut().clear();
        }
        let mut call = Box::pin(routes.clone().oneshot(request));
        assert!((&mut call).now_or_never().is_none());
        assert_eq!(used(&limits), expected);
    }
}
