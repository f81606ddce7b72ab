//! Multipart uploads, with or without a checksum header on each part.
//!
//! Amazon S3 requires the header in a bucket with Object Lock, and Cloudflare R2 rejects it. The
//! request's signature covers the SHA-256 of a part either way.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use futures::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use object_store::{ObjectStore, ObjectStoreExt};

use super::{Bucket, BucketError, failure};

type Parts<'a> = BoxStream<'a, io::Result<Bytes>>;

/// A second client of the bucket, which sends no checksum headers.
pub(super) struct WithoutChecksums {
    store: Arc<dyn ObjectStore>,
    /// `true` if the last successful upload used this client.
    is_preferred: AtomicBool,
}

impl WithoutChecksums {
    pub(super) fn new(store: Arc<dyn ObjectStore>) -> Arc<Self> {
        Arc::new(Self {
            store,
            is_preferred: AtomicBool::new(false),
        })
    }
}

/// The request that ends a multipart upload.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ending {
    Complete,
    Abort,
}

impl Bucket {
    /// Writes an object with a request for each part. All parts but the last must have the same
    /// size, of at least 5 MiB. `parts` is called again if the upload has to start over.
    pub(crate) async fn put_parts<'a>(
        &self,
        name: &str,
        parts: impl Fn() -> Parts<'a>,
    ) -> Result<(), BucketError> {
        self.upload(name, parts, Ending::Complete).await.map(drop)
    }

    /// Checks the permission to write an object by uploading one small part and aborting. This
    /// creates no object, which Object Lock or a missing permission would make impossible to delete.
    /// If only the abort fails, its error is returned as `Ok(Some(_))`.
    pub(crate) async fn try_upload(&self, name: &str) -> Result<Option<BucketError>, BucketError> {
        let parts = || stream::iter([Ok(Bytes::from_static(b"probe"))]).boxed();
        self.upload(name, parts, Ending::Abort).await
    }

    /// Uploads with or without checksum headers, whichever worked last, and tries the other way if
    /// the service rejects that.
    async fn upload<'a>(
        &self,
        name: &str,
        parts: impl Fn() -> Parts<'a>,
        ending: Ending,
    ) -> Result<Option<BucketError>, BucketError> {
        let plain = &self.without_checksums;
        let prefers_plain = plain.is_preferred.load(Relaxed);
        let (preferred, other) = if prefers_plain {
            (&plain.store, &self.store)
        } else {
            (&self.store, &plain.store)
        };
        let rejection = match self.upload_to(preferred, name, parts(), ending).await {
            Err(error) if error.is_unsupported() => error,
            outcome => return outcome,
        };
        match self.upload_to(other, name, parts(), ending).await {
            Err(error) if error.is_unsupported() => Err(rejection),
            outcome => outcome.inspect(|_| plain.is_preferred.store(!prefers_plain, Relaxed)),
        }
    }

    async fn upload_to(
        &self,
        store: &Arc<dyn ObjectStore>,
        name: &str,
        mut parts: Parts<'_>,
        ending: Ending,
    ) -> Result<Option<BucketError>, BucketError> {
        let failed = |error| failure("upload", name, &error);
        let unreadable = |error| failure("read the temporary file of", name, &error);
        let upload = store.put_multipart(&self.path(name)?).await;
        let mut upload = upload.map_err(failed)?;
        let sending = async {
            while let Some(part) = parts.try_next().await.map_err(unreadable)? {
                upload.put_part(part.into()).await.map_err(failed)?;
            }
            if ending == Ending::Complete {
                upload.complete().await.map_err(failed)?;
            }
            Ok::<_, BucketError>(())
        };
        let sent = sending.await;
        if sent.is_ok() && ending == Ending::Complete {
            return Ok(None);
        }
        // Abort the upload, or its parts would be billed forever.
        let abort_error = upload.abort().await.err();
        sent.map(|()| abort_error.map(|error| failure("abort the upload of", name, &error)))
    }
}
