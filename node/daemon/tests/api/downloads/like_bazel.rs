//! Protects: a download gives the bytes that Bazel would get itself, or a failure that it understands.

use super::*;

#[tokio::test]
async fn bazel_gets_a_failure_as_the_status_of_the_call() {
    let origin = Origin::start().await;
    let server = server(&[&origin]).await;
    let tool_details = Some(reapi::ToolDetails {
        tool_name: "bazel".into(),
        tool_version: "7.7.1".into(),
    });
    let metadata = reapi::RequestMetadata {
        tool_details,
        ..Default::default()
    };
    let mut request = Request::new(request(&[&origin.raw("/f", "403 Forbidden", b"")], &[]));
    request.metadata_mut().insert_bin(
        "build.bazel.remote.execution.v2.requestmetadata-bin",
        MetadataValue::from_bytes(&metadata.encode_to_vec()),
    );
    let mut client = FetchClient::new(server.channel.clone());
    let status = client.fetch_blob(request).await.unwrap_err();
    assert!(
        status.code() == Code::NotFound && status.message().contains("403"),
        "{status:?}"
    );
}

#[tokio::test]
async fn gzip_is_removed_where_bazel_removes_it() {
    let origin = Origin::start().await;
    let server = server(&[&origin]).await;
    let gzip = |bytes: &[u8]| {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    };
    let serve = |path, body: &[u8]| {
        let head = format!(
            "200 OK\r\ncontent-encoding: gzip\r\ncontent-length: {}",
            body.len()
        );
        origin.raw(path, &head, body)
    };
    let plain = sample(1, 600_000).to_vec();
    let coded = [gzip(&plain[..9]), gzip(&plain[9..])].concat();
    for (path, has_checksum, expected) in [
        ("/a", false, &plain),
        ("/b.zip", true, &plain),
        ("/c.tar.GZ", false, &coded),
        ("/d", true, &coded),
    ] {
        let checksum = sha512(expected);
        let qualifiers = Vec::from_iter(has_checksum.then_some((SRI, &checksum[..])));
        assert_serves(
            &fetch(&server, request(&[&serve(path, &coded)], &qualifiers)).await,
            expected,
        );
    }
    for (body, code, cause) in [
        (&coded[..coded.len() - 1], Code::Aborted, "not valid gzip"),
        (b"text", Code::Aborted, "not valid gzip"),
        (&gzip(&vec![0; 5 << 20]), Code::ResourceExhausted, "4MiB"),
    ] {
        assert_fails(
            fetch(&server, request(&[&serve("/e", body)], &[])).await,
            code,
            cause,
        );
    }
}

#[tokio::test]
async fn headers_follow_a_redirect_and_credentials_do_not() {
    let origin = Origin::start().await;
    let other = Origin::start().await;
    let server = server(&[&origin, &other]).await;
    let target = other.raw("/f", "206 Partial Content\r\ncontent-length: 2", b"fi");
    let url = origin.redirect("/f", &target);
    let range = ("http_header:Range", "bytes=0-1");
    assert_serves(&fetch(&server, request(&[&url], &[range])).await, b"fi");
    let unverified = fetch(&server, request(&[&url], &[range, TOKEN])).await;
    assert_fails(unverified, Code::PermissionDenied, "give a checksum");
    let verified = request(&[&url], &[range, TOKEN, (SRI, &sha512(b"fi"))]);
    assert_serves(&fetch(&server, verified).await, b"fi");
    let requests = other.requests();
    assert!(
        requests
            .iter()
            .all(|request| request.contains("bytes=0-1") && !request.contains("secret")),
        "{requests:?}"
    );
}

#[tokio::test]
async fn a_request_with_headers_does_not_get_the_file_of_one_without() {
    let origin = Origin::start().await;
    let server = server(&[&origin]).await;
    let url = origin.file("/f", b"description");
    assert_serves(&fetch(&server, request(&[&url], &[])).await, b"description");
    origin.file("/f", b"file");
    let accept = [("http_header:Accept", "application/octet-stream")];
    assert_serves(&fetch(&server, request(&[&url], &accept)).await, b"file");
    assert_serves(&fetch(&server, request(&[&url], &[])).await, b"description");
}
