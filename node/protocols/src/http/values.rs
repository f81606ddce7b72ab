//! Key-value cache over HTTP: `/kv/SPACE/KEY`, for ccache, sccache, Gradle and other tools whose
//! keys are not hashes of the content.
//!
//! These clients tolerate misses, but stop using a server that fails; after one error, Gradle does
//! so for the whole build. So if the cluster is at fault, a read returns a miss (404), and an
//! upload is acknowledged but not stored (202). Nx fails its build on 202, so it gets 200. In both
//! cases the response has the header `weir-not-stored`.

use std::sync::atomic::Ordering::Relaxed;

use axum::body::Body;
use headers::{AcceptRanges, ContentLength, ETag, HeaderMapExt, LastModified};
use http::{
    HeaderMap, HeaderName, HeaderValue, Response, StatusCode,
    header::{CACHE_CONTROL, CONTENT_ENCODING, CONTENT_RANGE, CONTENT_TYPE},
    request::Parts,
};
use weir_auth::access::Permission;
use weir_cache::values::{FoundValue, ValueKey};
use weir_core::blob::ByteRange;
use weir_listener::listen::caller::Caller;
use weir_proto::cluster::{
    StoredHeader,
    build_entry::{Cache, Outcome},
};

use super::{
    HttpCache,
    blobs::{READ_ONLY, body_of, tag},
    client_tool,
    error_status::Rejection,
    range::Selection,
    target::KeyPath,
    upload_body::UploadBody,
    webdav::{self, Resource},
    whole,
};

/// Response header of an upload that is reported as a success and was not stored.
const NOT_STORED: HeaderName = HeaderName::from_static("weir-not-stored");

/// Maximum length of a value's `Content-Encoding` header.
const MAX_CODING_BYTES: usize = 128;

/// Prefix of the keys that Nx uses.
const NX_KEYS: &[u8] = b"v1/cache/";

/// The key-value entry that a request refers to.
pub(super) struct Entry {
    /// Key of the value, or `None` if the path is a directory.
    pub(super) key: Option<ValueKey>,
    /// Request headers that an upload stores with the value.
    pub(super) headers: Vec<StoredHeader>,
    /// Status to respond with if the cluster cannot store an upload.
    not_stored: StatusCode,
}

impl Entry {
    pub(super) fn at(path: &KeyPath<'_>) -> Self {
        let name = path.key();
        let is_directory = name.is_empty() || name.ends_with(b"/");
        let key = (!is_directory).then(|| {
            if name == &*path.whole {
                ValueKey::new(name)
            } else {
                // Earlier releases stored the key with its repeated slashes.
                ValueKey::new(name).or(ValueKey::new(&path.whole))
            }
        });
        Self {
            key,
            headers: Vec::new(),
            not_stored: if name.starts_with(NX_KEYS) {
                StatusCode::OK
            } else {
                StatusCode::ACCEPTED
            },
        }
    }
}

impl HttpCache {
    /// Handles a request for the value of a key, or for a directory of keys.
    pub(super) async fn respond_value(
        &self,
        caller: &Caller,
        entry: Entry,
        head: &Parts,
        body: &mut UploadBody,
    ) -> Result<Response<Body>, Rejection> {
        let Some(key) = entry.key else {
            return respond_directory(caller, head);
        };
        match head.method.as_str() {
            "GET" => self
                .get_value(caller, key, &head.headers)
                .await
                .map_err(miss),
            "HEAD" => self.head_value(caller, key).await.map_err(miss),
            "PROPFIND" => {
                let found = self.find_value(caller, key).await.map_err(miss)?;
                let resource = Resource::File {
                    size: found.size,
                    written_at: found.written_at,
                };
                Ok(webdav::describe(head.uri.path(), &resource))
            }
            "PUT" => {
                let stored = self.put_value(caller, key, entry.headers, &head.headers, body);
                let skip = |rejection| self.skip(rejection, entry.not_stored);
                stored.await.or_else(skip)
            }
            "DELETE" => self.delete_value(caller, key).await,
            "MKCOL" => make_directory(caller),
            _ => Err(Rejection::method("GET, HEAD, PUT, DELETE, PROPFIND, MKCOL")),
        }
    }

    async fn get_value(
        &self,
        caller: &Caller,
        key: ValueKey,
        headers: &HeaderMap,
    ) -> Result<Response<Body>, Rejection> {
        let select = |found: &FoundValue| Selection::of(found.size, etag(found).as_ref(), headers);
        let nothing = ByteRange {
            offset: 0,
            length: 0,
        };
        let mut selection = Err(no_value());
        let range = |found: &FoundValue| {
            selection = select(found);
            selection
                .as_ref()
                .map_or(nothing, |selection| selection.range)
        };
        let found = self.values.get(caller, key, range).await?;
        let (found, download) = found.ok_or_else(no_value)?;
        let selection = selection?;
        let mut response = describe(&found);
        selection.describe(&mut response);
        Ok(download.into_body_of(response, body_of))
    }

    async fn head_value(
        &self,
        caller: &Caller,
        key: ValueKey,
    ) -> Result<Response<Body>, Rejection> {
        Ok(describe(&self.find_value(caller, key).await?))
    }

    async fn find_value(&self, caller: &Caller, key: ValueKey) -> Result<FoundValue, Rejection> {
        self.values.find(caller, key).await?.ok_or_else(no_value)
    }

    async fn put_value(
        &self,
        caller: &Caller,
        key: ValueKey,
        mut stored_headers: Vec<StoredHeader>,
        headers: &HeaderMap,
        body: &mut UploadBody,
    ) -> Result<Response<Body>, Rejection> {
        check_push(caller)?;
        // Record the upload as dropped until it is stored, because it is acknowledged even if the
        // cluster fails.
        caller.note(Cache::Values, Outcome::Dropped, String::new);
        if headers.contains_key(CONTENT_RANGE) {
            let text =
                "partial uploads are not supported; send the whole value, without Content-Range";
            return Err(Rejection::new(StatusCode::BAD_REQUEST, text));
        }
        stored_headers.extend(content_coding(headers)?);
        self.values.check_size(body.length().unwrap_or(0))?;
        if let Some(mut upload) = self.values.upload(caller, key, client_tool(headers))? {
            self.check_expectation(caller, headers, body.length().unwrap_or(0))
                .await?;
            while let Some(data) = body.next().await? {
                upload.write(data).await?;
            }
            upload.commit(stored_headers).await?;
            caller.note(Cache::Values, Outcome::Pushed, String::new);
        }
        Ok(whole(StatusCode::OK, "text/plain", ""))
    }

    async fn delete_value(
        &self,
        caller: &Caller,
        key: ValueKey,
    ) -> Result<Response<Body>, Rejection> {
        check_push(caller)?;
        if self.values.remove(caller, key).await? {
            Ok(whole(StatusCode::OK, "text/plain", ""))
        } else {
            Err(no_value())
        }
    }

    /// Acknowledges an upload that failed through a fault of the cluster. Errors that the client
    /// caused are passed on.
    fn skip(&self, rejection: Rejection, status: StatusCode) -> Result<Response<Body>, Rejection> {
        if !rejection.is_cluster_fault() {
            return Err(rejection);
        }
        self.unkept.fetch_add(1, Relaxed);
        tracing::warn!(
            reason = rejection.text(),
            "a value was acknowledged but dropped"
        );
        let rejection = rejection.with(NOT_STORED, HeaderValue::from_static("true"));
        Ok(rejection.with_status(status).into_response())
    }
}

/// Returns the `Content-Encoding` of an upload. The body is stored without decoding, so readers
/// need this header.
fn content_coding(headers: &HeaderMap) -> Result<Option<StoredHeader>, Rejection> {
    let codings = headers
        .get_all(CONTENT_ENCODING)
        .iter()
        .map(HeaderValue::to_str);
    let codings: Result<Vec<_>, _> = codings.collect();
    match codings.map(|codings| codings.join(", ")) {
        Ok(value) if value.is_empty() || value.eq_ignore_ascii_case("identity") => Ok(None),
        Ok(value) if value.len() <= MAX_CODING_BYTES => {
            let name = CONTENT_ENCODING.to_string();
            Ok(Some(StoredHeader { name, value }))
        }
        _ => {
            let text =
                format!("Content-Encoding must have at most {MAX_CODING_BYTES} ASCII characters");
            Err(Rejection::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, text))
        }
    }
}

/// Turns a failure of the cluster into a miss.
pub(super) fn miss(rejection: Rejection) -> Rejection {
    if rejection.is_cluster_fault() {
        rejection.with_status(StatusCode::NOT_FOUND)
    } else {
        rejection
    }
}

fn no_value() -> Rejection {
    Rejection::new(StatusCode::NOT_FOUND, "this key has no value")
}

fn check_push(caller: &Caller) -> Result<(), Rejection> {
    let checked = caller.check(Permission::Push).map(drop);
    checked.map_err(|denied| Rejection::from(denied).with_advice(READ_ONLY))
}

/// Handles a request for a directory. Only WebDAV clients use directories: every directory exists,
/// and none can be listed.
fn respond_directory(caller: &Caller, head: &Parts) -> Result<Response<Body>, Rejection> {
    match head.method.as_str() {
        "PROPFIND" => {
            caller.check_pull()?;
            Ok(webdav::describe(head.uri.path(), &Resource::Directory))
        }
        "MKCOL" => make_directory(caller),
        "GET" | "HEAD" => Err(Rejection::new(
            StatusCode::NOT_FOUND,
            "this is a directory of the key-value cache; the files of clients are below it, and \
             are not listed",
        )),
        _ => Err(Rejection::method("GET, HEAD, PROPFIND, MKCOL")),
    }
}

fn make_directory(caller: &Caller) -> Result<Response<Body>, Rejection> {
    check_push(caller)?;
    Ok(whole(StatusCode::CREATED, "text/plain", ""))
}

/// Builds the response headers of a value. They forbid caching, because the value can be replaced
/// at any time.
fn describe(found: &FoundValue) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    let headers = response.headers_mut();
    headers.typed_insert(ContentLength(found.size));
    headers.typed_insert(LastModified::from(found.written_at));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    let kind = HeaderValue::from_static("application/octet-stream");
    headers.insert(CONTENT_TYPE, kind);
    headers.typed_insert(AcceptRanges::bytes());
    if let Some(tag) = etag(found) {
        headers.typed_insert(tag);
    }
    for StoredHeader { name, value } in &found.headers {
        if let (Ok(name), Ok(value)) = (name.parse::<HeaderName>(), value.parse()) {
            headers.insert(name, value);
        }
    }
    response
}

/// Returns the ETag with which a client resumes a download. `Last-Modified` cannot distinguish two
/// writes in the same second.
fn etag(found: &FoundValue) -> Option<ETag> {
    tag(found.fingerprint()?, "").ok()
}
