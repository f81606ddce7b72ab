//! Interfaces of the places outside the cluster that a miss is served from: upstreams and the
//! archive.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use tokio_util::sync::CancellationToken;
use weir_core::{BlobHash, Digest, Error};
use weir_proto::reapi::ActionResult;
use weir_server::listen::caller::Caller;
use weir_state::{RefKind, upstreams::Upstream};

/// Most bytes in one [`BlobSource::read_batch`].
pub const SOURCE_BATCH_BYTES: u64 = 4 << 20;

/// A failure of a source. For a client, each is a miss.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SourceError {
    #[error("blob {0} not found")]
    NotFound(Digest),
    /// The cause is for logs and operators.
    #[error("{0}")]
    Failed(String),
}

impl SourceError {
    pub(super) fn failed(cause: impl ToString) -> Self {
        Self::Failed(cause.to_string())
    }
}

/// A failure of the cluster during a transfer.
impl From<Error> for SourceError {
    fn from(error: Error) -> Self {
        Self::failed(error)
    }
}

/// The bytes of a blob, in non-empty buffers of at most 1 MiB.
pub type SourceStream = BoxStream<'static, Result<Bytes, SourceError>>;

/// Blobs outside the cluster. The caller verifies the bytes; the source applies the timeouts, and
/// fails at once while it is known to be down. Digests keep their local keyspace.
#[async_trait]
pub trait BlobSource: Send + Sync + 'static {
    /// Reads blobs of at most 1 MiB each and `SOURCE_BATCH_BYTES` together. One result per digest.
    async fn read_batch(&self, blobs: &[Digest]) -> Vec<Result<Bytes, SourceError>>;

    /// Reads a whole blob of any size.
    async fn read(&self, blob: Digest) -> Result<SourceStream, SourceError>;

    /// The chunks of a large blob, which can be read as blobs; none if they are not known.
    async fn chunks(&self, _blob: Digest) -> Option<Vec<Digest>> {
        None
    }

    /// Those of the blobs that the source does not have.
    async fn find_missing(&self, blobs: &[Digest]) -> Result<Vec<Digest>, SourceError>;

    /// Reports that the bytes of a blob did not match its digest.
    fn report_mismatch(&self, blob: Digest);

    /// Reports that the source lacks a blob that it should have.
    fn report_gap(&self, _blob: Digest) {}

    /// `true` if the source works, and is slow because it asks for fewer requests.
    fn is_throttled(&self) -> bool {
        false
    }

    /// Sorts blobs into the order in which they are cheapest to read.
    async fn sort(&self, _blobs: &mut [Digest]) {}

    /// Waits for a turn, and returns the source for one transfer of a background copy. That yields
    /// to all others, until `unwanted` is cancelled. None if the source treats all alike.
    async fn in_background(&self, _unwanted: &CancellationToken) -> Option<Arc<dyn BlobSource>> {
        None
    }
}

/// Metadata key with which Weir confirms that a NOT_FOUND does not stem from an outage.
pub const ABSENT_KEY: &str = "weir-absent";

/// Metadata key of a NOT_FOUND that is no proof of absence, with the reason.
pub const UNCONFIRMED_KEY: &str = "weir-unconfirmed";

/// The outcome of looking up a ref or an action result.
pub type Reply<T> = Result<T, Miss>;

/// A miss, by what a mirror may conclude from it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Miss {
    /// The server has confirmed that it does not have the entry.
    Absent,
    /// The entry may exist, but is not served now.
    Unconfirmed,
}

/// A ref of an upstream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UpstreamRef {
    /// Index of its URI in the request.
    pub index: usize,
    pub digest: Digest,
}

/// One instance of an upstream, as seen by one caller's requests.
#[async_trait]
pub trait UpstreamCache: BlobSource {
    fn name(&self) -> &str;

    fn config(&self) -> &Upstream;

    /// Finds the ref of the first URI that has one. `oldest` is the Unix second of the earliest
    /// push that the client accepts. For a URL, this lasts as long as the upstream downloads it.
    async fn find_ref(
        &self,
        kind: RefKind,
        uris: &[String],
        qualifiers: &[(String, String)],
        oldest: Option<u64>,
    ) -> Result<Reply<UpstreamRef>, SourceError>;

    /// Finds the result of an action. HTTP clients do not send its size.
    async fn find_result(
        &self,
        action: BlobHash,
        size: Option<u64>,
    ) -> Result<Reply<ActionResult>, SourceError>;
}

/// The upstreams of the cluster.
pub trait Upstreams: Send + Sync + 'static {
    /// Those that cover the caller's instance, by name. None if the request has passed through
    /// this cluster before, or through too many others. Cheap if there are none.
    fn for_caller(&self, caller: &Caller) -> Vec<Arc<dyn UpstreamCache>>;
}

impl From<SourceError> for weir_reapi::inspect::Error {
    fn from(error: SourceError) -> Self {
        match error {
            SourceError::NotFound(blob) => Self::Missing(blob),
            // The cause is for operators, who find it in `weir archive status`.
            SourceError::Failed(_) => Self::Unavailable("the archive cannot be read now".into()),
        }
    }
}
