//! The objects below the archive's prefix in an S3-compatible bucket.
//!
//! `object_store` signs requests and parses responses. `transport` sends them, and explains
//! failures; `credentials` and `roles` supply the keys.

mod conditional;
mod credentials;
mod location;
mod multipart;
mod rejection;
mod roles;
#[cfg(test)]
mod tests;
mod transport;
mod versions;

use std::{
    error::Error,
    hash::{DefaultHasher, Hash, Hasher},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::{
    FutureExt, StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use object_store::{
    BackoffConfig, GetOptions, ObjectStore, ObjectStoreExt, PutMode, RetryConfig,
    aws::{AmazonS3Builder, Checksum},
    path::Path,
};
use serde::{Deserialize, Serialize};
use weir_core::{task::spawn_blocking, types::printable::printable};
use weir_metadata::archive::BucketConfig;
use weir_net::{
    outbound::http::innermost,
    retry::{Backoff, Retries},
};

pub(crate) use self::conditional::Replaces;
pub use self::location::Location;
use self::{
    credentials::Credentials, multipart::WithoutChecksums, rejection::Rejection, roles::Role,
    transport::Transport, versions::Versions,
};

/// Time without a byte sent or received after which a request fails.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Weir's standard retry policy, expressed for `object_store`. The timeout is long because it
/// includes the first attempt, which may transfer a pack over a slow link. A request that has
/// stalled is not retried.
const RETRIES: RetryConfig = RetryConfig {
    backoff: BackoffConfig {
        init_backoff: Backoff::FIRST,
        max_backoff: Retries::MAX_PAUSE,
        base: 2.0,
    },
    max_retries: Retries::COUNT,
    retry_timeout: Duration::from_secs(3_600),
};

/// Maximum number of versions of an object that one attempt deletes. Weir writes one version, or a
/// few if it retries.
const MAX_VERSIONS: usize = 16;

/// Maximum number of characters taken from an error message of the library.
const MAX_ERROR_CHARS: usize = 200;

/// Error of a request to the bucket. The message names the cause for operators, and contains no
/// credentials.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BucketError {
    /// The bucket has responded, and has no object of this name.
    #[error("{0} is not in the bucket")]
    NotFound(String),
    /// The bucket is working but rejected this request, for example because the object is locked or
    /// in cold storage.
    #[error("{text}")]
    Rejected { status: u16, text: String },
    #[error("{0}")]
    Failed(String),
}

impl BucketError {
    /// `true` if the failure may concern one object alone.
    pub(crate) fn is_rejection(&self) -> bool {
        matches!(self, Self::Rejected { .. })
    }

    /// `true` if the cause may be a header that the service does not support, or requires.
    fn is_unsupported(&self) -> bool {
        matches!(self, Self::Rejected { status, .. } if [400, 501].contains(status))
    }
}

pub(crate) type ObjectStream = BoxStream<'static, Result<Bytes, BucketError>>;

/// An object as it appears in a listing of the bucket.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Object {
    /// Object name relative to the archive's prefix, such as `packs/…`.
    pub(crate) name: String,
    pub(crate) size: u64,
    pub(crate) tag: Tag,
}

/// A hash of an object's ETag, which changes when the object is overwritten.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Tag(u64);

impl Tag {
    fn of(e_tag: Option<&str>) -> Self {
        let mut hasher = DefaultHasher::new();
        e_tag.map(|text| text.trim_matches('"')).hash(&mut hasher);
        Self(hasher.finish())
    }
}

/// A client of the bucket, cheap to clone. Every request fails soon after the bucket stops making
/// progress.
#[derive(Clone)]
pub struct Bucket {
    store: Arc<dyn ObjectStore>,
    without_checksums: Arc<WithoutChecksums>,
    prefix: Path,
    /// Client for deleting object versions, or `None` if the store is not S3.
    versions: Option<Arc<Versions>>,
    /// `true` if the endpoint ends with the bucket's name, which is how Cloudflare R2's dashboard
    /// displays it.
    repeats_name: bool,
}

impl Bucket {
    /// Creates a client, after checking the configuration and that credentials are present. Sends
    /// no request.
    pub async fn open(config: &BucketConfig) -> Result<Self, BucketError> {
        let config = config.clone();
        let opened = spawn_blocking(move || {
            Self::build(&config, STALL_TIMEOUT, |name| std::env::var(name).ok())
        })
        .await;
        let opened = opened.unwrap_or_else(|error| Err(error.into()));
        opened.map_err(|error| BucketError::Failed(format!("{error:#}")))
    }

    /// Builds the client. Blocks the thread while it reads the credentials.
    fn build(
        config: &BucketConfig,
        stall_timeout: Duration,
        variable: impl Fn(&str) -> Option<String>,
    ) -> anyhow::Result<Self> {
        let location = Location::of(config)?;
        let transport = Transport::new(config.ca.as_deref(), stall_timeout)?;
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name(&location.bucket)
            .with_region(&config.region)
            .with_http_connector(transport.clone())
            .with_retry(RETRIES)
            // Not every service supports bulk deletion.
            .with_disable_bulk_delete(true);
        builder = match &config.endpoint {
            Some(endpoint) => builder.with_endpoint(location::parse_endpoint(endpoint)?),
            // Amazon's wildcard certificate does not cover names with dots.
            None => builder.with_virtual_hosted_style_request(!location.bucket.contains('.')),
        };
        let credentials = match Role::of(&config.credentials, variable)? {
            Some(role) => role.provider(config, stall_timeout)?,
            None => Arc::new(Credentials::load(&config.credentials)?),
        };
        let builder = builder.with_credentials(credentials);
        let without_checksums = WithoutChecksums::new(Arc::new(builder.clone().build()?));
        // Buckets with Object Lock require a checksum.
        let store = builder.with_checksum_algorithm(Checksum::SHA256).build()?;
        let versions = Versions {
            transport,
            credentials: Arc::clone(store.credentials()),
            region: config.region.clone(),
        };
        Ok(Self {
            versions: Some(Arc::new(versions)),
            store: Arc::new(store),
            without_checksums,
            repeats_name: config
                .endpoint
                .as_deref()
                .is_some_and(|endpoint| location.is_end_of(endpoint)),
            prefix: location.prefix,
        })
    }

    /// Creates a client for any object store, such as `object_store::memory::InMemory`.
    #[cfg(any(test, feature = "testing"))]
    pub fn of(store: Arc<dyn ObjectStore>) -> Self {
        let prefix = Path::default();
        Self {
            without_checksums: WithoutChecksums::new(Arc::clone(&store)),
            store,
            prefix,
            versions: None,
            repeats_name: false,
        }
    }

    /// Writes an object with one request.
    pub async fn put(&self, name: &str, buffers: Vec<Bytes>) -> Result<Tag, BucketError> {
        self.put_in_mode(name, buffers, PutMode::Overwrite).await
    }

    async fn put_in_mode(
        &self,
        name: &str,
        buffers: Vec<Bytes>,
        mode: PutMode,
    ) -> Result<Tag, BucketError> {
        let store = Arc::clone(&self.store);
        let path = self.path(name)?;
        let payload = buffers.into_iter().collect();
        let mut put = async move { store.put_opts(&path, payload, mode.into()).await }.boxed();
        // The first poll hashes the whole payload for the signature, which takes too long for an
        // async thread.
        let begun = spawn_blocking(move || (put.as_mut().now_or_never(), put)).await;
        let result = match begun.map_err(|error| BucketError::Failed(error.to_string()))? {
            (Some(result), _) => result,
            (None, put) => put.await,
        };
        let written = result.map_err(|error| match error {
            object_store::Error::AlreadyExists { .. }
            | object_store::Error::Precondition { .. } => {
                let text = format!("cannot write {name}: it has changed");
                BucketError::Rejected { status: 412, text }
            }
            error => failure("write", name, &error),
        })?;
        Ok(Tag::of(written.e_tag.as_deref()))
    }

    /// Reads an object, or a range of it, with one request. A range is cut off at the end of the
    /// object.
    pub async fn get(
        &self,
        name: &str,
        range: Option<Range<u64>>,
    ) -> Result<ObjectStream, BucketError> {
        // HTTP cannot express an empty range.
        if range.as_ref().is_some_and(Range::is_empty) {
            return Ok(stream::empty().boxed());
        }
        Ok(self.open_object(name, range).await?.0)
    }

    /// Reads a whole object, and returns it with the tag that it has in a listing.
    pub(crate) async fn get_with_tag(
        &self,
        name: &str,
    ) -> Result<(ObjectStream, Tag), BucketError> {
        Ok(match self.open_object(name, None).await? {
            (object, Replaces::Object(e_tag)) => (object, Tag::of(e_tag.as_deref())),
            (object, _) => (object, Tag::default()),
        })
    }

    /// Returns the Unix time by the service's clock, as of its last response, if it has sent one.
    pub(crate) fn time(&self) -> Option<u64> {
        self.versions.as_ref()?.transport.server_time()
    }

    /// Reads an object that is to be replaced with [`Self::put_if`].
    pub(crate) async fn get_for_update(
        &self,
        name: &str,
    ) -> Result<(ObjectStream, Replaces), BucketError> {
        self.open_object(name, None).await
    }

    async fn open_object(
        &self,
        name: &str,
        range: Option<Range<u64>>,
    ) -> Result<(ObjectStream, Replaces), BucketError> {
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
        let object = object.map_err(&failed)?;
        let replaces = Replaces::Object(object.meta.e_tag.clone());
        Ok((object.into_stream().map_err(failed).boxed(), replaces))
    }

    /// Lists the objects in a directory, such as `packs`, sorted by name.
    pub(crate) async fn list(&self, directory: &str) -> Result<Vec<Object>, BucketError> {
        let mut listing = self.store.list(Some(&self.path(directory)?));
        let mut objects = Vec::new();
        while let Some(found) = listing.next().await {
            let found = found.map_err(|error| match failure("list", directory, &error) {
                error if self.repeats_name => BucketError::Failed(format!(
                    "{error}; the endpoint ends with the name of the bucket: remove that part"
                )),
                error => error,
            })?;
            if let Some(below) = found.location.prefix_match(&self.prefix) {
                let name = below.collect::<Path>().into();
                let size = found.size;
                let tag = Tag::of(found.e_tag.as_deref());
                objects.push(Object { name, size, tag });
            }
        }
        objects.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        Ok(objects)
    }

    /// Deletes an object with all its versions, if it exists.
    ///
    /// In a versioned bucket, a plain DELETE always succeeds and only hides the object. A later
    /// purge would then overlook its bytes.
    pub(crate) async fn delete(&self, name: &str) -> Result<(), BucketError> {
        let path = self.path(name)?;
        let failed = |error: &(dyn Error + 'static)| failure("delete", name, error);
        for _ in 0..MAX_VERSIONS {
            let head = GetOptions::default().with_head(true);
            let found = match self.store.get_opts(&path, head).await {
                Err(object_store::Error::NotFound { .. }) => return Ok(()),
                found => found.map_err(|error| failed(&error))?,
            };
            let url = found.extensions.get::<http::Uri>();
            let (Some(versions), Some(url), Some(id)) = (&self.versions, url, &found.meta.version)
            else {
                return match self.store.delete(&path).await {
                    Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
                    Err(error) => Err(failed(&error)),
                };
            };
            versions
                .delete(url, id)
                .await
                .map_err(|error| failed(&*error))?;
        }
        Err(BucketError::Failed(format!(
            "cannot delete {name}: it has more than {MAX_VERSIONS} versions"
        )))
    }

    /// Returns `true` if the service has recently throttled a request.
    pub(crate) fn is_throttled(&self) -> bool {
        let versions = self.versions.as_ref();
        versions.is_some_and(|versions| versions.transport.is_throttled())
    }

    fn path(&self, name: &str) -> Result<Path, BucketError> {
        let path = Path::parse(format!("{}/{name}", self.prefix));
        path.map_err(|_| BucketError::Failed(format!("{name:?} is not a valid object name")))
    }
}

/// Describes an error by its innermost cause, which is the explanation from [`transport`] or
/// [`credentials`] if there is one. The library's own message wraps it in URLs and retry counts.
fn failure(verb: &str, name: &str, error: &(dyn Error + 'static)) -> BucketError {
    let cause = innermost(error);
    let short: String = cause.to_string().chars().take(MAX_ERROR_CHARS).collect();
    let text = printable(&format!("cannot {verb} {name}: {short}")).into_owned();
    match cause.downcast_ref::<Rejection>() {
        Some(rejection) if !rejection.is_transient => BucketError::Rejected {
            status: rejection.status.as_u16(),
            text,
        },
        _ => BucketError::Failed(text),
    }
}
