//! Turborepo's remote cache API below `/kv/SPACE`.
//!
//! ```text
//! GET            v8/artifacts/status   caching is enabled
//! POST           v8/artifacts/events   usage statistics, which are discarded
//! GET, HEAD, PUT v8/artifacts/HASH     a value of the team in the query, with its headers
//! ```
//!
//! Teams separate artifacts with equal hashes. They are not an access boundary, since a client may
//! name any team; access rules apply to the space.

use axum::body::Body;
use http::{
    HeaderMap, Method, Response, StatusCode, Uri,
    header::{AUTHORIZATION, ORIGIN},
    request::Parts,
};
use percent_encoding::percent_decode_str;
use serde_json::json;
use weir_auth::access::Identity;
use weir_cache::values::ValueKey;
use weir_listener::listen::caller::{Caller, Connection, InvalidInstance};
use weir_proto::cluster::StoredHeader;

use super::{
    HttpCache, error_status::Rejection, target::KeyPath, upload_body::UploadBody, values::Entry,
    whole,
};

const JSON: &str = "application/json";

/// Request headers that are stored with an artifact: its signature, the duration of its task, and
/// the state of the repository.
const STORED_HEADERS: [&str; 4] = [
    "x-artifact-tag",
    "x-artifact-duration",
    "x-artifact-sha",
    "x-artifact-dirty-hash",
];

/// Maximum length of a stored header's value. The longest in practice, the signature, has 44 bytes.
const MAX_HEADER_BYTES: usize = 1_024;

/// Query parameters that name the team, in order of precedence. Signatures cover the first.
const TEAM_PARAMETERS: [&str; 3] = ["teamId", "slug", "teamSlug"];

/// `true` for the keys that belong to this API.
pub(super) fn is_api(key: &[u8]) -> bool {
    key.starts_with(b"v8/artifacts/")
}

/// Returns the caller of a request. Turborepo does not use a cache without a token, so the token
/// `anonymous` is treated as no credentials. Any other unknown token is still an error, as it is
/// probably mistyped.
pub(super) fn caller(
    connection: &Connection,
    instance: String,
    headers: &HeaderMap,
) -> Result<Caller, InvalidInstance> {
    let is_placeholder = matches!(connection.identity, Identity::Rejected(_))
        && headers.get(AUTHORIZATION).is_some_and(|value| value == "Bearer anonymous")
        // Requests sent by web pages are still rejected.
        && !headers.contains_key(ORIGIN);
    if !is_placeholder {
        return connection.caller(instance);
    }
    let anonymous = Connection {
        identity: Identity::Anonymous,
        ..connection.clone()
    };
    anonymous.caller(instance)
}

impl HttpCache {
    /// Handles a request whose key belongs to this API.
    pub(super) async fn respond_turborepo(
        &self,
        caller: &Caller,
        path: &KeyPath<'_>,
        head: &Parts,
        body: &mut UploadBody,
    ) -> Result<Response<Body>, Rejection> {
        match (&head.method, path.key()) {
            (&Method::GET, b"v8/artifacts/status") => fixed(caller, r#"{"status":"enabled"}"#),
            (&Method::POST, b"v8/artifacts/events") => fixed(caller, "{}"),
            (method, name) => {
                let mut entry = Entry::at(path);
                if let (Some(_), Some(team)) = (entry.key, team(&head.uri)) {
                    // Earlier releases stored the artifacts of all teams without a team.
                    let shared = ValueKey::new(&path.whole);
                    entry.key = Some(ValueKey::of_team(&team, name).or(shared));
                }
                if method == Method::PUT {
                    entry.headers = stored_headers(&head.headers)?;
                }
                self.respond_value(caller, entry, head, body).await
            }
        }
    }
}

/// Converts an error into the JSON response that Turborepo parses.
pub(super) fn error_response(rejection: Rejection) -> Response<Body> {
    let code = match rejection.status() {
        StatusCode::UNAUTHORIZED => "unauthorized",
        // The usual code is `forbidden`. On that, Turborepo hides the message and stops reading
        // from the cache as well, although only an upload was rejected.
        StatusCode::FORBIDDEN => "permission_denied",
        StatusCode::NOT_FOUND => "not_found",
        status if status.is_server_error() => "unavailable",
        _ => "bad_request",
    };
    let body = json!({ "error": { "code": code, "message": rejection.text() } });
    rejection.into_response_with(JSON, body.to_string())
}

/// Returns a constant response. Only a missing permission is an error: a node that is not ready yet
/// behaves like an empty cache.
fn fixed(caller: &Caller, json: &'static str) -> Result<Response<Body>, Rejection> {
    match caller.is_served().map_err(Rejection::from) {
        Err(rejection) if !rejection.is_cluster_fault() => Err(rejection),
        _ => Ok(whole(StatusCode::OK, JSON, json)),
    }
}

fn team(uri: &Uri) -> Option<Vec<u8>> {
    let pairs = uri
        .query()?
        .split('&')
        .filter_map(|part| part.split_once('='));
    let value_of = |name: &&str| {
        let mut pairs = pairs.clone();
        pairs.find(|(key, value)| key == name && !value.is_empty())
    };
    let (_, team) = TEAM_PARAMETERS.iter().find_map(value_of)?;
    Some(percent_decode_str(&team.replace('+', " ")).collect())
}

fn stored_headers(headers: &HeaderMap) -> Result<Vec<StoredHeader>, Rejection> {
    let present = STORED_HEADERS
        .into_iter()
        .filter_map(|name| Some((name, headers.get(name)?)));
    let stored = present.map(|(name, value)| match value.to_str() {
        Ok(value) if value.len() <= MAX_HEADER_BYTES => Ok(StoredHeader {
            name: name.into(),
            value: value.into(),
        }),
        _ => {
            let text = format!("{name}: expected at most {MAX_HEADER_BYTES} ASCII characters");
            Err(Rejection::new(StatusCode::BAD_REQUEST, text))
        }
    });
    stored.collect()
}
