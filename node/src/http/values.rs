//! Key-value cache over HTTP: `/kv/SPACE/KEY`, for ccache, sccache, Gradle and others whose keys
//! are no hashes of their files.
//!
//! These clients may miss at any time, and go on without a server that fails: Gradle for a whole
//! build, after one answer. So where the cluster is at fault, a read is a miss (404), and an upload
//! is answered and not kept (202).

use std::sync::atomic::Ordering::Relaxed;

use axum::body::Body;
use headers::{ContentLength, HeaderMapExt, LastModified};
use http::{
    HeaderMap, HeaderValue, Response, StatusCode,
    header::{CACHE_CONTROL, CONTENT_RANGE, CONTENT_TYPE},
    request::Parts,
};

use super::{
    HttpCache,
    blobs::{READ_ONLY, send},
    program,
    refusal::Refusal,
    upload_body::UploadBody,
    webdav::{self, Resource},
    whole,
};
use crate::{
    access::Right,
    listen::caller::Caller,
    service::values::{FoundValue, PIECE_BYTES, ValueKey},
};

impl HttpCache {
    /// Answers a request for the value of a key, or for a folder of keys.
    pub(super) async fn answer_value(
        &self,
        caller: &Caller,
        key: &[u8],
        head: &Parts,
        body: &mut UploadBody,
    ) -> Result<Response<Body>, Refusal> {
        if key.is_empty() || key.ends_with(b"/") {
            return answer_folder(caller, head);
        }
        let key = ValueKey::new(key);
        match head.method.as_str() {
            "GET" => self.get_value(caller, key).await.map_err(miss),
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
                let stored = self.put_value(caller, key, &head.headers, body).await;
                stored.or_else(|refusal| self.skip(refusal))
            }
            "DELETE" => self.delete_value(caller, key).await,
            "MKCOL" => make_folder(caller),
            _ => Err(Refusal::method("GET, HEAD, PUT, DELETE, PROPFIND, MKCOL")),
        }
    }

    async fn get_value(&self, caller: &Caller, key: ValueKey) -> Result<Response<Body>, Refusal> {
        let found = self.values.get(caller, key).await?;
        let (found, stream) = found.ok_or_else(no_value)?;
        Ok(describe(&found).map(|_| send(caller, stream, found.size, &self.limits)))
    }

    async fn head_value(&self, caller: &Caller, key: ValueKey) -> Result<Response<Body>, Refusal> {
        Ok(describe(&self.find_value(caller, key).await?))
    }

    async fn find_value(&self, caller: &Caller, key: ValueKey) -> Result<FoundValue, Refusal> {
        self.values.find(caller, key).await?.ok_or_else(no_value)
    }

    async fn put_value(
        &self,
        caller: &Caller,
        key: ValueKey,
        headers: &HeaderMap,
        body: &mut UploadBody,
    ) -> Result<Response<Body>, Refusal> {
        check_push(caller)?;
        if headers.contains_key(CONTENT_RANGE) {
            let text = "a value is not stored in parts; send all of it, without Content-Range";
            return Err(Refusal::new(StatusCode::BAD_REQUEST, text));
        }
        self.values.check_size(body.length().unwrap_or(0))?;
        let piece_bytes = PIECE_BYTES as u64;
        body.reserve(body.length().map_or(piece_bytes, |it| it.min(piece_bytes)));
        // Memory comes first, as for blobs.
        let mut next = body.next().await?;
        if let Some(mut upload) = self.values.upload(caller, key, program(headers))? {
            while let Some(data) = next {
                upload.write(data).await?;
                next = body.next().await?;
            }
            upload.commit().await?;
        }
        Ok(whole(StatusCode::OK, "text/plain", ""))
    }

    async fn delete_value(
        &self,
        caller: &Caller,
        key: ValueKey,
    ) -> Result<Response<Body>, Refusal> {
        check_push(caller)?;
        match self.values.remove(caller, key).await? {
            true => Ok(whole(StatusCode::OK, "text/plain", "")),
            false => Err(no_value()),
        }
    }

    /// An upload that the cluster could not take is no error for its client.
    fn skip(&self, refusal: Refusal) -> Result<Response<Body>, Refusal> {
        if !refusal.is_of_cluster() {
            return Err(refusal);
        }
        self.unkept.fetch_add(1, Relaxed);
        tracing::warn!(reason = refusal.text(), "a value was answered and not kept");
        Ok(refusal.with_status(StatusCode::ACCEPTED).into_response())
    }
}

/// Turns a failure of the cluster into a miss.
fn miss(refusal: Refusal) -> Refusal {
    match refusal.is_of_cluster() {
        true => refusal.with_status(StatusCode::NOT_FOUND),
        false => refusal,
    }
}

fn no_value() -> Refusal {
    Refusal::new(StatusCode::NOT_FOUND, "there is no value of this key")
}

fn check_push(caller: &Caller) -> Result<(), Refusal> {
    let checked = caller.check(Right::Push).map(drop);
    checked.map_err(|denied| Refusal::from(denied).advising(READ_ONLY))
}

/// Folders are a matter of WebDAV clients: each is there, and none is listed.
fn answer_folder(caller: &Caller, head: &Parts) -> Result<Response<Body>, Refusal> {
    match head.method.as_str() {
        "PROPFIND" => {
            caller.check_pull()?;
            Ok(webdav::describe(head.uri.path(), &Resource::Folder))
        }
        "MKCOL" => make_folder(caller),
        "GET" | "HEAD" => Err(Refusal::new(
            StatusCode::NOT_FOUND,
            "this is a folder of the key-value cache; the files of clients are below it, and are \
             not listed",
        )),
        _ => Err(Refusal::method("GET, HEAD, PROPFIND, MKCOL")),
    }
}

fn make_folder(caller: &Caller) -> Result<Response<Body>, Refusal> {
    check_push(caller)?;
    Ok(whole(StatusCode::CREATED, "text/plain", ""))
}

/// The headers of a value. Nobody may keep it: the next answer may be another one.
fn describe(found: &FoundValue) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    let headers = response.headers_mut();
    headers.typed_insert(ContentLength(found.size));
    headers.typed_insert(LastModified::from(found.written_at));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    let kind = HeaderValue::from_static("application/octet-stream");
    headers.insert(CONTENT_TYPE, kind);
    response
}
