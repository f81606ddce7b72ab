//! Blobs over HTTP: `/cas/HASH`.
//!
//! The path names no size, so the owners are asked for it first. An upload tells it as
//! `Content-Length`, and a compressed one as `X-Digest-SizeBytes`.

use std::sync::Arc;

use axum::body::Body;
use futures::{StreamExt, stream};
use headers::{
    AcceptRanges, ContentLength, ContentRange, ETag, HeaderMapExt, IfNoneMatch, IfRange,
};
use http::{
    HeaderMap, HeaderValue, Response, StatusCode,
    header::{CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE, RANGE, VARY},
};
use http_range_header::{RangeUnsatisfiableError, parse_range_header};
use weir_cluster::{
    BlobHash, Digest,
    blob::{BlobStream, ByteRange, CHUNK_BYTES, SMALL_BLOB_BYTES},
};

use super::{
    HttpCache,
    coding::{ZSTD, accepts_zstd, uncompressed_size},
    refusal::Refusal,
    upload_body::UploadBody,
    whole,
};
use crate::{
    access::Right,
    listen::{
        admission::{Limits, response::hold_permit},
        caller::Caller,
    },
    service::{compression::upload_bytes, reapi_digest},
};

/// Advice for those whose uploads are refused.
pub(super) const READ_ONLY: &str = "To use the cache for reading alone, switch uploads off: \
     --noremote_upload_local_results for Bazel, `push = false` for others";

impl HttpCache {
    /// Answers GET: the blob, or the part of it that is asked for.
    pub(super) async fn get_blob(
        &self,
        caller: &Caller,
        blob: BlobHash,
        headers: &HeaderMap,
    ) -> Result<Response<Body>, Refusal> {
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
        let part = part_of(digest.size, tag.as_ref(), headers)?;
        let range = part.as_ref().map_or(ByteRange::ALL, |(range, _)| *range);
        if let Some((_, told)) = part {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
            response.headers_mut().typed_insert(told);
        }
        let length = range.length.min(digest.size);
        response.headers_mut().typed_insert(ContentLength(length));
        let stream = self.blobs.read(caller, digest, range).await?;
        Ok(response.map(|_| send(caller, stream, length, &self.limits)))
    }

    /// The whole blob, compressed. Nobody knows how long that is before it has been sent.
    async fn compressed(
        &self,
        caller: &Caller,
        digest: Digest,
        mut response: Response<Body>,
    ) -> Result<Response<Body>, Refusal> {
        let headers = response.headers_mut();
        headers.insert(CONTENT_ENCODING, ZSTD);
        // A weak tag: a part of these bytes does not fit a part of the blob.
        headers.typed_insert(tag(digest.into(), "W/")?);
        let stream = self.blobs.read_compressed(caller, digest, 0).await?;
        Ok(response.map(|_| send(caller, stream, digest.size, &self.limits)))
    }

    /// Answers HEAD. Whoever skips an upload for it finds the blob present for as long as after
    /// FindMissingBlobs.
    pub(super) async fn head_blob(
        &self,
        caller: &Caller,
        blob: BlobHash,
    ) -> Result<Response<Body>, Refusal> {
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

    /// Answers PUT.
    pub(super) async fn put_blob(
        &self,
        caller: &Caller,
        blob: BlobHash,
        headers: &HeaderMap,
        body: &mut UploadBody,
    ) -> Result<Response<Body>, Refusal> {
        let checked = caller.check(Right::Store).map(drop);
        checked.map_err(|denied| Refusal::from(denied).advising(READ_ONLY))?;
        let uncompressed = uncompressed_size(headers)?;
        let size = uncompressed.or(body.length()).ok_or_else(|| {
            let text = "the upload has no Content-Length, by which its size is known beforehand; \
                        send it from a file, not from a pipe";
            Refusal::new(StatusCode::LENGTH_REQUIRED, text)
        })?;
        let digest = reapi_digest::check_empty(blob.with_size(size))?;
        self.blobs.check_size(digest)?;
        body.reserve(match uncompressed {
            Some(size) => upload_bytes(size),
            None => size.min(SMALL_BLOB_BYTES),
        });
        // Memory comes first: an upload that has begun at its owners must not wait for it.
        let mut next = body.next().await?;
        let upload = match uncompressed {
            Some(_) => self.blobs.upload_compressed(caller, digest, 0).await?,
            None => self.blobs.upload_whole(caller, digest).await?,
        };
        if let Some(mut upload) = upload {
            while let Some(data) = next {
                upload.write(data).await?;
                if !upload.is_buffered() {
                    body.release();
                }
                next = body.next().await?;
            }
            upload.commit().await?;
        }
        Ok(whole(StatusCode::OK, "text/plain", ""))
    }

    async fn find(&self, caller: &Caller, blob: BlobHash) -> Result<Digest, Refusal> {
        let found = self.blobs.find(caller, blob).await?;
        found.ok_or_else(|| absent(blob))
    }
}

fn absent(blob: BlobHash) -> Refusal {
    Refusal::new(StatusCode::NOT_FOUND, format!("blob {blob} is not here"))
}

/// Adds the headers by which caches keep a blob: it never changes.
fn describe(headers: &mut HeaderMap, caller: &Caller, blob: BlobHash) -> Result<(), Refusal> {
    headers.typed_insert(tag(blob, "")?);
    headers.typed_insert(AcceptRanges::bytes());
    let keep = match caller.is_public() {
        true => "public, max-age=31536000, immutable",
        false => "private, max-age=31536000, immutable",
    };
    headers.insert(CACHE_CONTROL, HeaderValue::from_static(keep));
    let kind = HeaderValue::from_static("application/octet-stream");
    headers.insert(CONTENT_TYPE, kind);
    Ok(())
}

fn tag(blob: BlobHash, weak: &str) -> Result<ETag, Refusal> {
    let internal = |_| Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, "a hash is no ETag");
    format!("{weak}\"{blob}\"").parse().map_err(internal)
}

/// The part of a blob that `Range` asks for, also as the answer names it; none for the whole.
/// Several parts are answered with the whole, as is what cannot be read (RFC 9110, section 14.2).
fn part_of(
    size: u64,
    tag: Option<&ETag>,
    headers: &HeaderMap,
) -> Result<Option<(ByteRange, ContentRange)>, Refusal> {
    let condition: Option<IfRange> = headers.typed_get();
    if condition.is_some_and(|it| it.is_modified(tag, None)) {
        return Ok(None);
    }
    let range = headers.get(RANGE).and_then(|range| range.to_str().ok());
    let ranges = match range.map(|range| parse_range_header(range)?.validate(size)) {
        Some(Err(RangeUnsatisfiableError::Unsatisfiable)) => {
            let text = format!("the blob has {size} bytes, and none of them in this range");
            let refusal = Refusal::new(StatusCode::RANGE_NOT_SATISFIABLE, text);
            return Err(refusal.with_header(ContentRange::unsatisfied_bytes(size)));
        }
        Some(Ok(ranges)) => ranges,
        Some(Err(_)) | None => return Ok(None),
    };
    let [only] = &ranges[..] else {
        return Ok(None);
    };
    let range = ByteRange {
        offset: *only.start(),
        length: only.end() - only.start() + 1,
    };
    let told = ContentRange::bytes(only.clone(), size);
    Ok(told.ok().map(|told| (range, told)))
}

/// Sends a blob as the store gives it. Each piece has its place in the memory budget until the
/// client has received it.
pub(super) fn send(caller: &Caller, stream: BlobStream, length: u64, limits: &Limits) -> Body {
    let piece_bytes = length.min(CHUNK_BYTES as u64);
    let share = limits.answers.share_of(caller);
    Body::from_stream(stream::unfold(stream, move |mut stream| {
        let share = share.clone();
        async move {
            let permit = share.acquire(piece_bytes).await;
            let piece: Result<_, axum::BoxError> = match permit {
                Ok(permit) => stream.next().await?.map_or_else(
                    |error| Err(error.into()),
                    |data| Ok(hold_permit(data, Arc::new(permit))),
                ),
                Err(error) => Err(error.into()),
            };
            if let Err(error) = &piece {
                tracing::debug!(%error, "a download is cut off");
            }
            Some((piece, stream))
        }
    }))
}
