//! Protects: HTTP requires the same permissions as gRPC, and a client learns if it needs other
//! credentials.

use base64::{Engine, engine::general_purpose::URL_SAFE};
use http::{Request, header::AUTHORIZATION};
use weir_core::Digest;
use weir_daemon::config::ApiConfig;
use weir_metadata::Settings;

use crate::support::{Server, sample};

/// Tokens with their permissions. Each is named after its permission, except `ÿ?ÿ?`, whose Base64
/// encoding differs between the two alphabets.
const TOKENS: [(&str, &str); 4] = [
    ("pull", "pull"),
    ("store", "store"),
    ("push", "push"),
    ("pull too", "ÿ?ÿ?>"),
];

fn rules(anyone: &str) -> String {
    let entry = |(name, token): &(&str, &str)| {
        let right = name.split(' ').next().unwrap();
        let hash = Digest::of(token.as_bytes()).hash_hex();
        let name = name.replace(' ', "-");
        format!(
            "[[rule]]\nwho = \"token:{name}\"\nmay = \"{right}\"\n\
             [[token]]\nname = \"{name}\"\nsha256 = \"{hash}\"\n"
        )
    };
    TOKENS.iter().map(entry).collect::<String>() + anyone
}

async fn server(anyone: &str) -> Server {
    Server::with_rules(ApiConfig::default(), Settings::default(), &rules(anyone)).await
}

#[tokio::test]
async fn every_request_needs_its_right() {
    let server = server("").await;
    let held = server.put(sample(1, 100)).await;
    let blob = held.hash_hex();
    let new = sample(2, 100);
    let upload = Digest::of(&new).hash_hex();
    let rank = |right: &str| {
        ["nothing", "pull", "store", "push"]
            .iter()
            .position(|text| *text == right)
    };
    for (method, path, needed) in [
        ("GET", "/".to_owned(), "nothing"),
        ("GET", "/status".to_owned(), "nothing"),
        ("GET", format!("/cas/{blob}"), "pull"),
        ("HEAD", format!("/cas/{blob}"), "pull"),
        ("GET", format!("/ac/{blob}"), "pull"),
        ("PUT", format!("/cas/{upload}"), "store"),
        ("PUT", format!("/ac/{blob}"), "push"),
        ("GET", "/kv/a/b".into(), "pull"),
        ("HEAD", "/kv/a/b".into(), "pull"),
        ("PROPFIND", "/kv/a/b".into(), "pull"),
        ("PROPFIND", "/kv/a/".into(), "pull"),
        ("PUT", "/kv/a/b".into(), "push"),
        ("DELETE", "/kv/a/b".into(), "push"),
        ("MKCOL", "/kv/a/b/".into(), "push"),
    ] {
        for token in ["", "wrong", "pull", "store", "push"] {
            let body = match &*path {
                _ if method != "PUT" => bytes::Bytes::new(),
                path if path.starts_with("/cas") => new.clone(),
                _ => bytes::Bytes::new(),
            };
            let mut request = Request::builder().method(method).uri(&path);
            if !token.is_empty() {
                request = request.header(AUTHORIZATION, format!("Bearer {token}"));
            }
            let response = server.http(request, body).await;
            let may = rank(token).max(rank("nothing")) >= rank(needed);
            let cell = format!("{method} {path} by {token:?}: {response:?}");
            let status = response.status().as_u16();
            match (may, token) {
                (true, _) => assert!([200, 201, 207, 404].contains(&status), "{cell}"),
                (false, "" | "wrong") => {
                    assert_eq!(status, 401, "{cell}");
                    let offered: Vec<_> = response
                        .headers()
                        .get_all("www-authenticate")
                        .iter()
                        .collect();
                    assert_eq!(offered, ["Basic realm=\"weir\"", "Bearer realm=\"weir\""]);
                }
                (false, _) => assert_eq!(status, 403, "{cell}"),
            }
        }
    }
}

#[tokio::test]
async fn a_token_may_be_the_password_in_either_alphabet() {
    let server = server("").await;
    let path = format!("/cas/{}", server.put(sample(1, 100)).await.hash_hex());
    for (_, token) in TOKENS {
        let password = URL_SAFE.encode(format!("anybody:{token}"));
        let request = Request::get(&path).header(AUTHORIZATION, format!("Basic {password}"));
        assert_eq!(server.http(request, "").await.status(), 200, "{password}");
    }
}

#[tokio::test]
async fn only_what_anybody_may_read_is_for_shared_caches() {
    for (anyone, expected) in [
        ("", "private"),
        ("[[rule]]\nwho = \"anyone\"\nmay = \"pull\"\n", "public"),
    ] {
        let server = server(anyone).await;
        let path = format!("/cas/{}", server.put(sample(1, 100)).await.hash_hex());
        let request = Request::get(&path).header(AUTHORIZATION, "Bearer pull");
        let response = server.http(request, "").await;
        let kept = response.headers()["cache-control"].to_str().unwrap();
        assert!(kept.starts_with(expected), "{kept}");
    }
}

/// Otherwise the client would see a broken connection, and never look for other credentials.
#[tokio::test]
async fn a_large_upload_without_a_right_gets_its_answer() {
    let server = server("").await;
    let bytes = sample(1, 20 << 20);
    for path in [
        format!("/cas/{}", Digest::of(&bytes).hash_hex()),
        "/kv/gradle/0123".into(),
    ] {
        let rejected = server.http(Request::put(path), bytes.clone()).await;
        assert_eq!(rejected.status(), 401);
        let text = str::from_utf8(rejected.body()).unwrap();
        for part in ["Bearer TOKEN", "disable uploads", "push = false"] {
            assert!(text.contains(part), "{text}");
        }
    }
}
