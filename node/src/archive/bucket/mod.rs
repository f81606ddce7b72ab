//! The objects below the archive's prefix in an S3-compatible bucket.
//!
//! `object_store` signs requests and parses responses. [`transport`] sends them, and explains
//! failures; [`credentials`] supplies the keys.

mod credentials;
mod location;
mod rejection;
#[cfg(test)]
mod tests;
mod transport;

use std::{error::Error, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{
    FutureExt, Stream, StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use object_store::{
    BackoffConfig, GetOptions, ObjectStore, ObjectStoreExt, RetryConfig, aws::AmazonS3Builder,
    path::Path,
};
use weir_cluster::{
    state::archive::BucketConfig, task::spawn_blocking, types::printable::printable,
};

pub(crate) use self::location::Location;
use self::{credentials::Credentials, transport::Transport};

/// Time without a byte sent or received after which a request fails.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Few and quick, since a client may be waiting. A request that has stalled is not repeated.
const RETRIES: RetryConfig = RetryConfig {
    backoff: BackoffConfig {
        init_backoff: Duration::from_millis(50),
        max_backoff: Duration::from_millis(500),
        base: 3.0,
    },
    max_retries: 3,
    retry_timeout: Duration::from_secs(5),
};

/// Longest text that is taken from an error of the library.
const MAX_ERROR_CHARS: usize = 200;

/// A failed request. The text names the cause for operators, and has no credentials.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum BucketError {
    /// The bucket has responded, and has no object of this name.
    #[error("{0} is not in the bucket")]
    NotFound(String),
    #[error("{0}")]
    Failed(String),
}

pub(crate) type ObjectStream = BoxStream<'static, Result<Bytes, BucketError>>;

/// An entry of a listing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Object {
    /// Below the prefix, such as `packs/…`.
    pub(crate) name: String,
    pub(crate) size: u64,
}

/// A client of the bucket. Cheap to clone. Every request ends soon after the bucket stops making
/// progress.
#[derive(Clone)]
pub(crate) struct Bucket {
    store: Arc<dyn ObjectStore>,
    prefix: Path,
}

impl Bucket {
    /// Checks the configuration and the presence of credentials. Sends no request.
    pub(crate) async fn open(config: &BucketConfig) -> Result<Self, BucketError> {
        let config = config.clone();
        let opened = spawn_blocking(move || Self::build(&config, STALL_TIMEOUT)).await;
        let opened = opened.unwrap_or_else(|error| Err(error.into()));
        opened.map_err(|error| BucketError::Failed(format!("{error:#}")))
    }

    /// Blocks to read credentials and CA certificates.
    fn build(config: &BucketConfig, stall_timeout: Duration) -> anyhow::Result<Self> {
        let location = Location::of(config)?;
        let transport = Transport::new(config.ca.as_deref(), stall_timeout)?;
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name(&location.bucket)
            .with_region(&config.region)
            .with_http_connector(transport)
            .with_retry(RETRIES)
            // Not every service has it.
            .with_disable_bulk_delete(true);
        builder = match &config.endpoint {
            Some(endpoint) => builder.with_endpoint(location::parse_endpoint(endpoint)?),
            // Amazon's wildcard certificate does not cover names with dots.
            None => builder.with_virtual_hosted_style_request(!location.bucket.contains('.')),
        };
        // Without a provider, the library asks the instance metadata service.
        if let Some(credentials) = Credentials::load(&config.credentials)? {
            builder = builder.with_credentials(Arc::new(credentials));
        }
        Ok(Self {
            store: Arc::new(builder.build()?),
            prefix: location.prefix,
        })
    }

    /// A client of any store, such as `object_store::memory::InMemory`.
    #[cfg(test)]
    pub(crate) fn of(store: Arc<dyn ObjectStore>) -> Self {
        let prefix = Path::default();
        Self { store, prefix }
    }

    /// Writes an object with one request.
    pub(crate) async fn put(&self, name: &str, buffers: Vec<Bytes>) -> Result<(), BucketError> {
        let (store, path) = (Arc::clone(&self.store), self.path(name)?);
        let mut put = async move { store.put(&path, buffers.into_iter().collect()).await }.boxed();
        // The first poll hashes the whole payload for the signature: too long for an async thread.
        let begun = spawn_blocking(move || (put.as_mut().now_or_never(), put)).await;
        let result = match begun.map_err(|error| BucketError::Failed(error.to_string()))? {
            (Some(result), _) => result,
            (None, put) => put.await,
        };
        result.map(drop).map_err(|it| failure("write", name, &it))
    }

    /// Writes an object with a request for each part. All parts but the last must have the same
    /// size, of at least 5 MiB.
    pub(crate) async fn put_parts(
        &self,
        name: &str,
        parts: impl Stream<Item = std::io::Result<Bytes>>,
    ) -> anyhow::Result<()> {
        let failed = |error| failure("write", name, &error);
        let upload = self.store.put_multipart(&self.path(name)?).await;
        let mut upload = upload.map_err(failed)?;
        let sending = async {
            let mut parts = std::pin::pin!(parts);
            while let Some(part) = parts.try_next().await? {
                upload.put_part(part.into()).await.map_err(failed)?;
            }
            upload.complete().await.map_err(failed)?;
            Ok(())
        };
        let sent = sending.await;
        if sent.is_err() {
            // The parts would be billed forever. The first error is the one to report.
            let _ = upload.abort().await;
        }
        sent
    }

    /// Reads an object, or a range of it, with one request. A range ends at the object's end at
    /// the latest.
    pub(crate) async fn get(
        &self,
        name: &str,
        range: Option<Range<u64>>,
    ) -> Result<ObjectStream, BucketError> {
        // HTTP cannot express it.
        if range.as_ref().is_some_and(Range::is_empty) {
            return Ok(stream::empty().boxed());
        }
        let options = GetOptions {
            range: range.map(Into::into),
            ..GetOptions::default()
        };
        let object = self.store.get_opts(&self.path(name)?, options).await;
        let name = name.to_owned();
        let failed = move |error| match error {
            object_store::Error::NotFound { .. } => BucketError::NotFound(name.clone()),
            error => failure("read", &name, &error),
        };
        let bytes = object.map_err(&failed)?.into_stream();
        Ok(bytes.map_err(failed).boxed())
    }

    /// The objects in a directory, such as `packs`, by name.
    pub(crate) async fn list(&self, directory: &str) -> Result<Vec<Object>, BucketError> {
        let mut listing = self.store.list(Some(&self.path(directory)?));
        let mut objects = Vec::new();
        while let Some(found) = listing.next().await {
            let found = found.map_err(|error| failure("list", directory, &error))?;
            if let Some(below) = found.location.prefix_match(&self.prefix) {
                let name = below.collect::<Path>().into();
                let size = found.size;
                objects.push(Object { name, size });
            }
        }
        objects.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        Ok(objects)
    }

    /// Deletes an object, if it exists.
    pub(crate) async fn delete(&self, name: &str) -> Result<(), BucketError> {
        match self.store.delete(&self.path(name)?).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(failure("delete", name, &error)),
        }
    }

    fn path(&self, name: &str) -> Result<Path, BucketError> {
        let path = Path::parse(format!("{}/{name}", self.prefix));
        path.map_err(|_| BucketError::Failed(format!("{name:?} is not a valid object name")))
    }
}

/// Describes an error by its innermost cause. That is the explanation of [`transport`] or
/// [`credentials`], if they have one; the library wraps it in URLs and retry counts.
fn failure(verb: &str, name: &str, error: &object_store::Error) -> BucketError {
    let cause = innermost(error).to_string();
    let cause: String = cause.chars().take(MAX_ERROR_CHARS).collect();
    let text = format!("cannot {verb} {name}: {cause}");
    BucketError::Failed(printable(&text).into_owned())
}

fn innermost<'a>(mut error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    while let Some(source) = error.source() {
        error = source;
    }
    error
}
