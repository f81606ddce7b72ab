//! Protects: a client that compresses its gRPC messages gets the same error from every method.

use bytes::Bytes;
use http::Request;
use http_body_util::Full;
use tonic::{Code, Status, body::Body};
use tower::ServiceExt;

use crate::support::Server;

#[tokio::test]
async fn gzip_is_unimplemented_and_names_what_is_accepted() {
    let server = Server::start().await;
    for method in [
        "google.bytestream.ByteStream/Read",
        "google.bytestream.ByteStream/Write",
        "build.bazel.remote.execution.v2.ContentAddressableStorage/FindMissingBlobs",
        "build.bazel.remote.execution.v2.Capabilities/GetCapabilities",
    ] {
        let flagged = Full::new(Bytes::from_static(b"\x01\0\0\0\x02\x1f\x8b"));
        let request = Request::post(format!("/{method}"))
            .header("content-type", "application/grpc")
            .header("grpc-encoding", "gzip");
        let request = request.body(Body::new(flagged)).unwrap();
        let response = server.channel.clone().oneshot(request).await.unwrap();
        let status = Status::from_header_map(response.headers()).unwrap();
        assert_eq!(status.code(), Code::Unimplemented, "{method}");
        assert_eq!(response.headers()["grpc-accept-encoding"], "identity");
    }
}
