//! Protects: a role's keys are used and renewed, and that a source with missing variables is an
//! error.
//!
//! The library's defaults are real addresses. So only roles whose URL is a mock on loopback are
//! given to it, and all others are compared as text.

use std::{fs, future::ready};

use axum::extract::Request;
use http::StatusCode;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use weir_core::task::AbortOnDrop;

use super::*;
use crate::bucket::Bucket;

fn role(source: &CredentialSource, variables: &[(&str, &str)]) -> anyhow::Result<Option<Role>> {
    Role::of(source, |name| {
        let found = variables.iter().find(|(known, _)| *known == name);
        found.map(|(_, value)| (*value).to_owned())
    })
}

#[test]
fn a_source_with_missing_or_unsafe_variables_is_an_error() {
    use CredentialSource::{Container, WebIdentity};
    let file = (TOKEN_FILE, "/token");
    let arn = (ROLE, "arn");
    let local = (FULL_URI, "http://127.0.0.1:1/");
    let authorization = (AUTHORIZATION_FILE, "/token");
    for (source, variables, cause) in [
        (WebIdentity, &[][..], TOKEN_FILE),
        (WebIdentity, &[file, (ROLE, " ")], ROLE),
        (WebIdentity, &[local, authorization], TOKEN_FILE),
        (
            WebIdentity,
            &[file, arn, (STS_ENDPOINT, "http://sts.invalid")],
            "https://",
        ),
        (Container, &[file, arn], FULL_URI),
        (Container, &[local], AUTHORIZATION_FILE),
        (
            Container,
            &[(FULL_URI, "http://agent.invalid/"), authorization],
            "https://",
        ),
        (Container, &[(FULL_URI, "/v1"), authorization], "valid URL"),
        (
            Container,
            &[(RELATIVE_URI, "@agent.invalid/")],
            "begins with /",
        ),
    ] {
        let error = role(&source, variables).unwrap_err().to_string();
        assert!(error.contains(cause), "{cause} in {error}");
    }
}

#[test]
fn a_source_takes_only_its_own_variables() {
    let all = [
        (TOKEN_FILE, "/token"),
        (ROLE, "arn"),
        (RELATIVE_URI, "/v2/credentials/id\n"),
    ];
    let settings = |source| role(&source, &all).unwrap().map(|role| role.settings);
    let path = (
        Key::ContainerCredentialsRelativeUri,
        "/v2/credentials/id".to_owned(),
    );
    assert_eq!(settings(CredentialSource::Container), Some(vec![path]));
    assert_eq!(
        settings(CredentialSource::InstanceMetadata),
        Some(Vec::new())
    );
    assert_eq!(settings(CredentialSource::Environment), None);
}

/// Returns the mock's response to a request with this target and authorization. The keys are named
/// after the token and have already expired, so each use renews them.
fn respond(request: &str) -> (StatusCode, String) {
    let token = ["first", "second"]
        .into_iter()
        .find(|text| request.contains(text));
    let expiration = "2001-01-01T00:00:00Z";
    let ok = StatusCode::OK;
    match token {
        _ if request.starts_with("/cache") => (ok, String::new()),
        Some(token) if request.starts_with("/sts") => {
            let keys = format!(
                "<AccessKeyId>{token}-id</AccessKeyId><SecretAccessKey>s</SecretAccessKey>\
                 <SessionToken>t</SessionToken><Expiration>{expiration}</Expiration>"
            );
            let result = "AssumeRoleWithWebIdentityResult";
            (
                ok,
                format!("<R><{result}><Credentials>{keys}</Credentials></{result}></R>"),
            )
        }
        Some(token) => {
            let rest =
                format!(r#""SecretAccessKey": "s", "Token": "t", "Expiration": "{expiration}""#);
            (ok, format!(r#"{{"AccessKeyId": "{token}-id", {rest}}}"#))
        }
        None => (
            StatusCode::FORBIDDEN,
            format!("<Code>AccessDenied</Code> {request}"),
        ),
    }
}

#[tokio::test]
async fn keys_are_renewed_with_the_current_token_and_a_failure_names_the_service() {
    let requests = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&requests);
    let handler = move |request: Request| {
        let line = format!(
            "{} {:?}",
            request.uri(),
            request.headers().get("authorization")
        );
        log.lock().push(line.clone());
        let (status, body) = respond(&line);
        ready((status, [("etag", "\"1\"")], body))
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mock = format!("http://{}", listener.local_addr().unwrap());
    let server = axum::serve(listener, axum::Router::new().fallback(handler));
    let _server = AbortOnDrop(tokio::spawn(server.into_future()));
    let token = tempfile::NamedTempFile::new().unwrap();
    let variable = |name: &str| match name {
        TOKEN_FILE | AUTHORIZATION_FILE => Some(token.path().display().to_string()),
        ROLE => Some("arn:aws:iam::1:role/weir".into()),
        STS_ENDPOINT => Some(format!("{mock}/sts")),
        FULL_URI => Some(format!("{mock}/agent")),
        _ => None,
    };
    for (credentials, service) in [
        (CredentialSource::WebIdentity, "STS"),
        (
            CredentialSource::Container,
            "the container's credential service",
        ),
    ] {
        let config = BucketConfig {
            url: "s3://cache".into(),
            endpoint: Some(mock.clone()),
            region: "us-east-1".into(),
            ca: None,
            credentials,
        };
        let bucket = Bucket::build(&config, Duration::from_secs(60), variable).unwrap();
        for text in ["first", "second"] {
            fs::write(&token, text).unwrap();
            bucket.put("a", Vec::new()).await.unwrap();
            let last = requests.lock().pop().unwrap();
            assert!(
                last.starts_with("/cache/a") && last.contains(&format!("{text}-id")),
                "{last}"
            );
        }
        fs::write(&token, "s3cret").unwrap();
        let error = bucket.put("a", Vec::new()).await.unwrap_err();
        let cause = "it has rejected the request (HTTP 403 AccessDenied)";
        assert_eq!(
            error.to_string(),
            format!("cannot write a: no credentials from {service}: {cause}")
        );
        assert!(!error.is_rejection());
    }
}
