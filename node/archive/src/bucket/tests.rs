//! Tests of the bucket client against a scripted HTTP server.

use std::net::SocketAddr;

use axum::{body::Body, extract::Request, response::Response};
use parking_lot::Mutex;
use tokio::net::TcpListener;
use weir_core::task::AbortOnDrop;
use weir_metadata::archive::CredentialSource;

use super::*;

const KEYS: &str = "aws_access_key_id=the-id\naws_secret_access_key=the-secret\n\
                    aws_session_token=the-token";

/// A server, and a client of `s3://cache/team a` on it.
struct Fake {
    bucket: Bucket,
    /// Method, target, range and size of the body of each request.
    requests: Arc<Mutex<Vec<String>>>,
    _server: AbortOnDrop<std::io::Result<()>>,
    _keys: tempfile::NamedTempFile,
}

impl Fake {
    /// Starts the server. `respond` receives the number of earlier requests; if it returns no
    /// response, the server hangs.
    async fn start(
        stall_timeout: Duration,
        respond: impl Fn(usize) -> Option<Response> + Clone + Send + Sync + 'static,
    ) -> Self {
        let requests = Arc::new(Mutex::new(Vec::new()));
        let log = Arc::clone(&requests);
        let handler = move |request: Request| async move {
            let (head, body) = request.into_parts();
            let size = axum::body::to_bytes(body, usize::MAX).await.unwrap().len();
            let range = head.headers.get("range");
            let range = range.map_or("-", |range| range.to_str().unwrap());
            let response = respond(log.lock().len());
            let line = format!("{} {} {range} {size}", head.method, head.uri);
            log.lock().push(line);
            match response {
                Some(response) => response,
                None => std::future::pending().await,
            }
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (bucket, keys) = client(listener.local_addr().unwrap(), stall_timeout);
        let server = axum::serve(listener, axum::Router::new().fallback(handler));
        Self {
            bucket,
            requests,
            _server: AbortOnDrop(tokio::spawn(server.into_future())),
            _keys: keys,
        }
    }
}

fn client(address: SocketAddr, stall_timeout: Duration) -> (Bucket, tempfile::NamedTempFile) {
    let keys = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&keys, KEYS).unwrap();
    let config = BucketConfig {
        url: "s3://cache/team a/".into(),
        endpoint: Some(format!("http://{address}/")),
        region: "us-east-1".into(),
        ca: None,
        credentials: CredentialSource::File {
            path: keys.path().display().to_string(),
            profile: "default".into(),
        },
    };
    (
        Bucket::build(&config, stall_timeout, |_| None).unwrap(),
        keys,
    )
}

fn response(status: u16, headers: &[(&str, &str)], body: impl Into<Body>) -> Option<Response> {
    let mut response = Response::builder().status(status).header("etag", "\"1\"");
    for (name, value) in headers {
        response = response.header(*name, *value);
    }
    response.body(body.into()).ok()
}

async fn read(bucket: &Bucket, range: Option<Range<u64>>) -> Result<Vec<u8>, BucketError> {
    let bytes = bucket.get("packs/1", range).await?;
    bytes.map_ok(Vec::from).try_concat().await
}

#[tokio::test]
async fn requests_are_path_style_and_below_the_prefix() {
    let listing = "<ListBucketResult><Contents><Key>team a/packs/1</Key><Size>7</Size>\
                   <LastModified>2026-01-01T00:00:00Z</LastModified></Contents></ListBucketResult>";
    let fake = Fake::start(STALL_TIMEOUT, move |number| match number {
        1 => response(206, &[("content-range", "bytes 2-4/7")], "cde"),
        2 => response(200, &[], listing),
        3 => response(200, &[], "abcdefg"),
        _ => response(200, &[], ""),
    });
    let fake = fake.await;
    let buffers = vec![vec![1; 200_000].into(), Bytes::new(), vec![2; 5].into()];
    fake.bucket.put("packs/1", buffers).await.unwrap();
    assert_eq!(read(&fake.bucket, Some(2..5)).await.unwrap(), b"cde");
    let name = "packs/1".to_owned();
    let size = 7;
    let tag = Tag::of(None);
    let listed = fake.bucket.list("packs").await.unwrap();
    assert_eq!(listed, [Object { name, size, tag }]);
    fake.bucket.delete("packs/1").await.unwrap();

    let mut requests = fake.requests.lock().clone();
    let list = requests.remove(2);
    assert!(list.contains("a%2Fpacks%2F"), "{list}");
    let expected = [
        "PUT /cache/team%20a/packs/1 - 200005",
        "GET /cache/team%20a/packs/1 bytes=2-4 0",
        "HEAD /cache/team%20a/packs/1 - 0",
        "DELETE /cache/team%20a/packs/1 - 0",
    ];
    assert_eq!(requests, expected);
}

#[tokio::test]
async fn a_rejection_names_its_cause_and_no_secret() {
    for (status, code, cause) in [
        (403, "InvalidAccessKeyId", "the access key is unknown"),
        (403, "SignatureDoesNotMatch", "the secret key is wrong"),
        (403, "AccessDenied", "access is denied"),
        (404, "NoSuchBucket", "the bucket does not exist"),
        (404, "", "does not respond like an S3 service"),
        (400, "AuthorizationHeaderMalformed", "--region eu-west-1"),
        (301, "PermanentRedirect", "--region eu-west-1"),
    ] {
        let body = format!(
            "<Error><Code>{code}</Code><Message>{KEYS}</Message><Region>eu-west-1</Region></Error>"
        );
        let fake = Fake::start(STALL_TIMEOUT, move |_| response(status, &[], body.clone())).await;
        let bucket = &fake.bucket;
        for result in [
            read(bucket, None).await.map(drop),
            bucket.put("packs/1", Vec::new()).await.map(drop),
            bucket.list("packs").await.map(drop),
        ] {
            let Err(BucketError::Rejected { text: error, .. }) = result else {
                panic!("{code}: {result:?}");
            };
            assert!(error.contains(cause), "{cause} in {error}");
            assert!(!error.contains("the-") && !error.contains('<'), "{error}");
        }
        assert_eq!(fake.requests.lock().len(), 3, "{code} was retried");
    }
}

#[tokio::test]
async fn a_missing_object_is_not_found_and_can_be_deleted() {
    let missing = |_| response(404, &[], "<Error><Code>NoSuchKey</Code></Error>");
    let fake = Fake::start(STALL_TIMEOUT, missing).await;
    let not_found = BucketError::NotFound("packs/1".into());
    assert_eq!(read(&fake.bucket, None).await, Err(not_found));
    assert_eq!(fake.bucket.delete("packs/1").await, Ok(()));
}

#[tokio::test]
async fn a_throttled_request_is_repeated_more_often_than_a_failed_one() {
    for (code, is_throttled) in [("SlowDown", true), ("InternalError", false)] {
        let fake = Fake::start(STALL_TIMEOUT, move |number| match number {
            0..=3 => response(503, &[], format!("<Error><Code>{code}</Code></Error>")),
            _ => response(200, &[], "data"),
        });
        let bucket = &fake.await;
        assert_eq!(read(&bucket.bucket, None).await.is_ok(), is_throttled);
        assert_eq!(bucket.bucket.is_throttled(), is_throttled);
    }
}

#[tokio::test]
async fn a_listing_that_may_leave_objects_out_is_an_error() {
    let truncated = "<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>";
    for (body, cause) in [
        (truncated, "ListObjectsV2"),
        ("<html></html>", "S3 service"),
    ] {
        let fake = Fake::start(STALL_TIMEOUT, move |_| response(200, &[], body)).await;
        let error = fake.bucket.list("packs").await.unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[tokio::test]
async fn each_version_of_an_object_is_deleted_and_a_locked_one_is_not_hidden() {
    let fake = Fake::start(STALL_TIMEOUT, |number| match number {
        0 => response(200, &[("x-amz-version-id", "new+1")], "data"),
        1 => response(204, &[], ""),
        2 => response(200, &[("x-amz-version-id", "old")], "data"),
        _ => response(
            403,
            &[],
            "<Error><Code>AccessDenied</Code>object lock</Error>",
        ),
    });
    let fake = fake.await;
    let error = fake.bucket.delete("packs/1").await.unwrap_err();
    assert!(
        error.is_rejection() && error.to_string().contains("locked"),
        "{error}"
    );
    let mut deletions = fake.requests.lock().clone();
    deletions.retain(|request| request.starts_with("DELETE"));
    let of = |version| format!("DELETE /cache/team%20a/packs/1?versionId={version} - 0");
    assert_eq!(deletions, [of("new%2B1"), of("old")]);
}

#[tokio::test]
async fn a_service_without_conditional_writes_gets_a_plain_one() {
    for (status, requests) in [(501, 2), (412, 1)] {
        let fake = Fake::start(STALL_TIMEOUT, move |number| match number {
            0 => response(status, &[], "<Error><Code>No</Code></Error>"),
            _ => response(200, &[], ""),
        });
        let fake = fake.await;
        fake.bucket
            .put_if("archive.json", "{}".into(), Replaces::Nothing)
            .await
            .unwrap();
        assert_eq!(fake.requests.lock().len(), requests);
    }
}

#[tokio::test]
async fn a_rejected_replacement_is_repeated_only_while_the_object_is_unchanged() {
    // The statuses of the writes, and the number of requests after which the object has changed.
    for (statuses, changes_after, requests) in [
        ([412, 200, 200], 1, 2),
        ([412, 200, 200], 9, 3),
        ([412, 412, 200], 3, 4),
        ([412, 412, 200], 9, 5),
        ([409, 200, 200], 9, 1),
    ] {
        let fake = Fake::start(STALL_TIMEOUT, move |number| match number % 2 {
            0 => response(statuses[number / 2], &[], ""),
            _ if number < changes_after => response(200, &[], "{}"),
            _ => Response::builder()
                .header("etag", "\"2\"")
                .body("{}".into())
                .ok(),
        });
        let fake = fake.await;
        let replaces = Replaces::Object(Some("\"1\"".into()));
        let written = fake.bucket.put_if("archive.json", "{}".into(), replaces);
        written.await.unwrap();
        assert_eq!(fake.requests.lock().len(), requests, "{statuses:?}");
    }
}

#[tokio::test]
async fn an_upload_with_an_unsupported_part_is_aborted_and_starts_over() {
    let fake = Fake::start(STALL_TIMEOUT, |number| match number {
        2 => response(501, &[], "<Error><Code>NotImplemented</Code></Error>"),
        _ => response(
            200,
            &[],
            format!("<R><UploadId>{number}</UploadId><ETag>1</ETag></R>"),
        ),
    });
    let fake = fake.await;
    let parts = || stream::iter(["abc", "d"].map(|part| Ok(Bytes::from(part)))).boxed();
    fake.bucket.put_parts("b", parts).await.unwrap();
    let mut requests = fake.requests.lock().split_off(3);
    requests.retain(|request| !request.starts_with("POST"));
    let expected = [
        "DELETE /cache/team%20a/b?uploadId=0 - 0",
        "PUT /cache/team%20a/b?partNumber=1&uploadId=4 - 3",
        "PUT /cache/team%20a/b?partNumber=2&uploadId=4 - 1",
    ];
    assert_eq!(requests, expected);
}

#[tokio::test]
async fn a_server_that_stalls_before_or_within_its_response_fails_the_request() {
    for has_begun in [false, true] {
        let fake = Fake::start(Duration::from_millis(100), move |number| {
            let start = std::future::ready(Ok::<_, std::io::Error>("da")).into_stream();
            let body = Body::from_stream(start.chain(stream::pending()));
            response(200, &[("content-length", "4")], body).filter(|_| has_begun && number == 0)
        });
        let error = read(&fake.await.bucket, None).await.unwrap_err();
        let expected = "cannot read packs/1: the bucket has not responded for 100ms";
        assert_eq!(error.to_string(), expected);
    }
}

#[tokio::test]
async fn a_refused_connection_is_named() {
    // Bound, so that no other process has the port, but not listening.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let (bucket, _keys) = client(socket.local_addr().unwrap(), STALL_TIMEOUT);
    let error = read(&bucket, None).await.unwrap_err().to_string();
    assert!(error.contains("no connection to 127.0.0.1:"), "{error}");
    assert!(error.contains("refused"), "{error}");
}

#[tokio::test]
async fn an_endpoint_that_repeats_the_bucket_is_named_as_the_cause() {
    let mut fake = Fake::start(STALL_TIMEOUT, |_| response(404, &[], "")).await;
    let location = Location::parse("s3://cache/a").unwrap();
    assert!(!location.is_end_of("https://cache/s3"));
    fake.bucket.repeats_name = location.is_end_of("https://id.example/cache/");
    let error = fake.bucket.list("packs").await.unwrap_err().to_string();
    assert!(
        error.ends_with("the name of the bucket: remove that part"),
        "{error}"
    );
}
