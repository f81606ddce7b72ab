//! Blobs over HTTP: `/cas/HASH`.
//!
//! The path contains no size, so a read first queries the blob's owners for it. An upload gives the
//! size in `Content-Length`, or in `X-Digest-SizeBytes` if it is compressed.

use axum::body::Body;
use futures::TryStreamExt;
use headers::{AcceptRanges, ContentLength, ETag, HeaderMapExt, IfNoneMatch};
use http::{
    HeaderMap, HeaderValue, Response, StatusCode,
    header::{CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE, RANGE, VARY},
};
use weir_auth::access::Permission;
use weir_core::{
    BlobHash, Digest, DigestFunction, Error, blob::BlobStream, types::error::Mismatch,
};
use weir_listener::listen::caller::Caller;
use weir_reapi::digest;

use super::{
    HttpCache,
    coding::{ZSTD, accepts_zstd, uncompressed_size},
    error_status::Rejection,
    range::Selection,
    upload_body::UploadBody,
    whole,
};

/// Advice that is appended to the error when a client may not upload.
pub(super) const READ_ONLY: &str = "To use the cache read-only, disable uploads: \
                                    --noremote_upload_local_results for Bazel, \
                                    TURBO_CACHE=local:rw,remote:r for Turborepo, `push = false` \
                                    for others";

impl HttpCache {
    /// Handles GET: returns the blob, or the requested range of it.
    pub(super) async fn get_blob(
        &self,
        caller: &Caller,
        blob: BlobHash,
        headers: &HeaderMap,
    ) -> Result<Response<Body>, Rejection> {
        let digest = self.find(caller, blob).await?;
        let mut response = Response::new(Body::empty());
        describe(response.headers_mut(), caller, blob)?;
        if self.compresses {
            let vary = HeaderValue::from_static("accept-encoding");
            response.headers_mut().insert(VARY, vary);
        }
        let tag: Option<ETag> = response.headers().typed_get();
        let known: Option<IfNoneMatch> = headers.typed_get();
        if let (Some(tag), Some(known)) = (&tag, known)
            && !known.precondition_passes(tag)
        {
            *response.status_mut() = StatusCode::NOT_MODIFIED;
            return Ok(response);
        }
        if self.compresses && accepts_zstd(headers) && !headers.contains_key(RANGE) {
            return self.compressed(caller, digest, response).await;
        }
        let selection = Selection::of(digest.size, tag.as_ref(), headers)?;
        selection.describe(&mut response);
        let download = self.blobs.read(caller, digest, selection.range).await?;
        Ok(download.into_body_of(response, body_of))
    }

    /// Responds with the whole blob, compressed. The compressed length is unknown until it has been
    /// sent.
    async fn compressed(
        &self,
        caller: &Caller,
        digest: Digest,
        mut response: Response<Body>,
    ) -> Result<Response<Body>, Rejection> {
        let headers = response.headers_mut();
        headers.insert(CONTENT_ENCODING, ZSTD);
        // Use a weak ETag, because ranges of the compressed bytes do not correspond to ranges of
        // the blob.
        headers.typed_insert(tag(digest.into(), "W/")?);
        let download = self.blobs.read_compressed(caller, digest, 0).await?;
        Ok(download.into_body_of(response, body_of))
    }

    /// Handles HEAD. A client may skip its upload based on the response, so the blob then stays
    /// present for as long as it does after FindMissingBlobs.
    pub(super) async fn head_blob(
        &self,
        caller: &Caller,
        blob: BlobHash,
    ) -> Result<Response<Body>, Rejection> {
        let digest = self.find(caller, blob).await?;
        if !self.blobs.is_present(caller, digest).await? {
            return Err(absent(blob));
        }
        let mut response = Response::new(Body::empty());
        describe(response.headers_mut(), caller, blob)?;
        let headers = response.headers_mut();
        headers.typed_insert(ContentLength(digest.size));
        Ok(response)
    }

    /// Handles PUT: stores the blob.
    pub(super) async fn put_blob(
        &self,
        caller: &Caller,
        blob: BlobHash,
        headers: &HeaderMap,
        body: &mut UploadBody,
    ) -> Result<Response<Body>, Rejection> {
        let checked = caller.check(Permission::Store).map(drop);
        checked.map_err(|denied| Rejection::from(denied).with_advice(READ_ONLY))?;
        let uncompressed = uncompressed_size(headers)?;
        let size = uncompressed.or(body.length()).ok_or_else(|| {
            let text = "the upload has no Content-Length; send it from a file, not from a pipe";
            Rejection::new(StatusCode::LENGTH_REQUIRED, text)
        })?;
        let digest = digest::check_empty(blob.with_size(size)).map_err(weir_cache::Error::from)?;
        self.blobs.check_size(digest)?;
        let upload = match uncompressed {
            Some(_) => self.blobs.upload_compressed(caller, digest, 0).await?,
            None => self.blobs.upload_whole(caller, digest).await?,
        };
        if let Some(mut upload) = upload {
            self.check_expectation(caller, headers, self.blobs.unreserved_bytes(digest))
                .await?;
            while let Some(data) = body.next().await? {
                upload.write(data).await.map_err(upload_rejection)?;
            }
            upload.commit().await.map_err(upload_rejection)?;
        }
        Ok(whole(StatusCode::OK, "text/plain", ""))
    }

    async fn find(&self, caller: &Caller, blob: BlobHash) -> Result<Digest, Rejection> {
        let found = self.blobs.find(caller, blob).await?;
        found.ok_or_else(|| absent(blob))
    }
}

/// Converts an upload error, and adds advice if the hash does not match. A path does not name its
/// digest function, so a wrong hash often means that the client uses another function.
fn upload_rejection(error: weir_cache::Error) -> Rejection {
    let weir_cache::Error::Cluster(Error::Mismatch {
        digest,
        mismatch: Mismatch::Hash { .. },
    }) = &error
    else {
        return error.into();
    };
    let advice = match digest.space.function {
        DigestFunction::Sha256 => {
            "This instance expects SHA-256. A client that hashes with BLAKE3 needs gRPC, or an \
             [[instance]] with digest_function = \"blake3\" in the access rules"
        }
        DigestFunction::Blake3 => {
            "This instance expects BLAKE3, as its digest_function in the access rules says"
        }
    };
    Rejection::from(error).with_advice(advice)
}

fn absent(blob: BlobHash) -> Rejection {
    Rejection::new(StatusCode::NOT_FOUND, format!("blob {blob} not found"))
}

/// Adds the response headers of a blob. Blobs are immutable, so HTTP caches may store them.
fn describe(headers: &mut HeaderMap, caller: &Caller, blob: BlobHash) -> Result<(), Rejection> {
    headers.typed_insert(tag(blob, "")?);
    headers.typed_insert(AcceptRanges::bytes());
    let keep = if caller.is_public() {
        "public, max-age=31536000, immutable"
    } else {
        "private, max-age=31536000, immutable"
    };
    headers.insert(CACHE_CONTROL, HeaderValue::from_static(keep));
    let kind = HeaderValue::from_static("application/octet-stream");
    headers.insert(CONTENT_TYPE, kind);
    Ok(())
}

pub(super) fn tag(blob: BlobHash, weak: &str) -> Result<ETag, Rejection> {
    let internal = |_| {
        Rejection::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            "cannot use a hash as an ETag",
        )
    };
    format!("{weak}\"{blob}\"").parse().map_err(internal)
}

/// Converts a blob stream into a response body.
pub(super) fn body_of(stream: BlobStream) -> Body {
    Body::from_stream(
        stream.inspect_err(|error| tracing::debug!(%error, "a download was interrupted")),
    )
}
