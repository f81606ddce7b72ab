//! Protects: Turborepo finds its remote cache API below `/kv/SPACE`.

use bytes::Bytes;
use http::{Request, Response, request::Builder};
use serde_json::{Value, json};
use weir_core::Digest;
use weir_daemon::config::ApiConfig;
use weir_metadata::Settings;

use crate::support::{Server, sample};

fn request(method: &str, rest: &str) -> Builder {
    let path = format!("/kv/turbo/v8/artifacts/{rest}");
    Request::builder().method(method).uri(path)
}

fn json_of(response: &Response<Bytes>) -> Value {
    assert_eq!(response.headers()["content-type"], "application/json");
    serde_json::from_slice(response.body()).unwrap()
}

async fn get(server: &Server, rest: &str) -> Option<Bytes> {
    let response = server.http(request("GET", rest), "").await;
    (response.status() == 200).then(|| response.into_body())
}

#[tokio::test]
async fn status_and_events_need_no_quorum() {
    let server = Server::start().await;
    server.store.lose_quorum(true);
    // The second prefix results from a `TURBO_API` with a trailing slash.
    for api in ["/kv/turbo", "/kv/turbo/"] {
        let status = Request::get(format!("{api}/v8/artifacts/status?slug=a"));
        let status = server.http(status, "").await;
        assert_eq!(json_of(&status), json!({ "status": "enabled" }));
        let events = Request::post(format!("{api}/v8/artifacts/events?slug=a"));
        assert_eq!(server.http(events, "[]").await.status(), 200);
    }
}

#[tokio::test]
async fn an_artifact_is_returned_with_its_signature() {
    let server = Server::start().await;
    let headers = [
        ("x-artifact-tag", "c2lnbmF0dXJl+/="),
        ("x-artifact-duration", "1500"),
        ("x-artifact-sha", "0123abc"),
        ("x-artifact-dirty-hash", "def456"),
    ];
    for length in [100, 5 << 20] {
        let upload = request("PUT", "1f?slug=a").header("x-artifact-client-ci", "GITLAB");
        let add = |upload: Builder, (name, value)| upload.header(name, value);
        let upload = headers.into_iter().fold(upload, add);
        assert_eq!(server.http(upload, sample(1, length)).await.status(), 200);
        for method in ["GET", "HEAD"] {
            let found = server.http(request(method, "1f?slug=a"), "").await;
            for (name, value) in headers {
                assert_eq!(found.headers()[name], value, "{method}");
            }
            assert!(!found.headers().contains_key("x-artifact-client-ci"));
        }
    }
    let long = request("PUT", "1f?slug=a").header("x-artifact-tag", "x".repeat(1_025));
    assert_eq!(server.http(long, "").await.status(), 400);
    server.http(request("PUT", "1f?slug=a"), "unsigned").await;
    let found = server.http(request("GET", "1f?slug=a"), "").await;
    assert!(!found.headers().contains_key("x-artifact-tag"));
}

#[tokio::test]
async fn teams_have_their_own_artifacts() {
    let server = Server::start().await;
    server.http(request("PUT", "1f?slug=a+b"), "of a b").await;
    server
        .http(request("PUT", "1f?teamId=team_c"), "of c")
        .await;
    for (query, expected) in [
        ("?slug=a+b", Some("of a b")),
        ("?other=1&slug=a%20b", Some("of a b")),
        ("?teamSlug=a+b", Some("of a b")),
        ("?slug=a+b&teamId=team_c", Some("of c")),
        ("?teamId=&slug=a+b", Some("of a b")),
        ("?slug=d", None),
        ("", None),
    ] {
        let found = get(&server, &format!("1f{query}")).await;
        assert_eq!(found, expected.map(Bytes::from), "{query}");
    }
}

/// Earlier releases ignored the query.
#[tokio::test]
async fn an_artifact_without_a_team_is_read_until_a_team_has_its_own() {
    let server = Server::start().await;
    server.http(request("PUT", "1f"), "earlier").await;
    assert_eq!(get(&server, "1f?slug=a").await.unwrap(), "earlier");
    server.http(request("PUT", "1f?slug=a"), "of a").await;
    assert_eq!(get(&server, "1f?slug=a").await.unwrap(), "of a");
    server.http(request("DELETE", "1f?slug=a"), "").await;
    assert_eq!(get(&server, "1f?slug=a").await, None);
    assert_eq!(get(&server, "1f?slug=b").await.unwrap(), "earlier");
}

#[tokio::test]
async fn the_token_anonymous_has_the_permissions_of_anyone() {
    let hash = Digest::of(b"secret").hash_hex();
    for (anyone, token, read, write) in [
        ("pull", "secret", 200, 200),
        ("pull", "anonymous", 200, 403),
        ("pull", "mistyped", 401, 401),
        ("nothing", "anonymous", 401, 401),
        ("push", "anonymous", 200, 200),
    ] {
        let rules = format!(
            "rule = [{{ who = 'token:ci', may = 'push' }}, {{ who = 'anyone', may = '{anyone}' }}]
             token = [{{ name = 'ci', sha256 = '{hash}' }}]"
        );
        let server = Server::with_rules(ApiConfig::default(), Settings::default(), &rules).await;
        let bearer = format!("Bearer {token}");
        for (method, rest, expected) in [
            ("GET", "status", read),
            ("POST", "events", read),
            ("PUT", "1f?slug=a", write),
        ] {
            let request = request(method, rest).header("authorization", &bearer);
            let response = server.http(request, "").await;
            assert_eq!(response.status(), expected, "{method} by {token}, {anyone}");
            if expected == 403 {
                let error = &json_of(&response)["error"];
                assert_eq!(error["code"], "permission_denied");
                assert!(error["message"].to_string().contains("TURBO_CACHE="));
            }
        }
        let of_page = request("PUT", "1f").header("origin", "https://example.com");
        let of_page = of_page.header("authorization", &bearer);
        assert_eq!(server.http(of_page, "").await.status(), 401);
    }
}
