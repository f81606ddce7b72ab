//! Interfaces of the external sources from which a miss can be served: upstreams and the archive.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use tokio_util::sync::CancellationToken;
use weir_core::{BlobHash, Digest, Error};
use weir_listener::listen::caller::Caller;
use weir_metadata::{RefKind, upstreams::Upstream};
use weir_proto::reapi::ActionResult;

use crate::withdrawals::CopyDescription;

/// Maximum total size of the blobs in one [`BlobSource::read_batch`] call.
pub const SOURCE_BATCH_BYTES: u64 = 4 << 20;

/// Error of a read from a source. Clients see every such error as a miss.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SourceError {
    #[error("blob {0} not found")]
    NotFound(Digest),
    /// The source failed. The message is meant for logs and operators.
    #[error("{0}")]
    Failed(String),
}

impl SourceError {
    pub(super) fn failed(cause: impl ToString) -> Self {
        Self::Failed(cause.to_string())
    }
}

/// Converts a failure of the cluster during a transfer.
impl From<Error> for SourceError {
    fn from(error: Error) -> Self {
        Self::failed(error)
    }
}

/// The bytes of a blob, in non-empty buffers of at most 1 MiB.
pub type SourceStream = BoxStream<'static, Result<Bytes, SourceError>>;

/// A source of blobs outside the cluster. The caller verifies the bytes. The source applies the
/// timeouts, and fails immediately while it is known to be down. Digests keep their local keyspace.
#[async_trait]
pub trait BlobSource: Send + Sync + 'static {
    /// Reads blobs of at most 1 MiB each and `SOURCE_BATCH_BYTES` in total. Returns one result per
    /// digest.
    async fn read_batch(&self, blobs: &[Digest]) -> Vec<Result<Bytes, SourceError>>;

    /// Reads a whole blob of any size.
    async fn read(&self, blob: Digest) -> Result<SourceStream, SourceError>;

    /// Returns the chunks of a large blob, each of which can be read as a blob, or `None` if they
    /// are not known.
    async fn chunks(&self, _blob: Digest) -> Option<Vec<Digest>> {
        None
    }

    /// Returns the Directory messages of a tree that the source can send in one response, which
    /// may be none.
    async fn top_of_tree(&self, _root: Digest) -> Vec<Bytes> {
        Vec::new()
    }

    /// Returns the blobs that the source does not have.
    async fn find_missing(&self, blobs: &[Digest]) -> Result<Vec<Digest>, SourceError>;

    /// Reports that the bytes of a blob did not match its digest.
    fn report_mismatch(&self, blob: Digest);

    /// Reports that a blob is missing from the source although it should be there.
    fn report_gap(&self, _blob: Digest) {}

    /// Returns `true` if the source is working but slow, because it is throttling requests.
    fn is_throttled(&self) -> bool {
        false
    }

    /// Sorts blobs into the order in which they are cheapest to read.
    async fn sort(&self, _blobs: &mut [Digest]) {}

    /// Waits for a permit, and returns a low-priority source for one transfer of a background copy.
    /// That transfer yields to all others until `yield_token` is cancelled. Returns `None` if the
    /// source has no priorities.
    async fn in_background(&self, _yield_token: &CancellationToken) -> Option<Arc<dyn BlobSource>> {
        None
    }
}

/// Metadata key with which Weir confirms that a NOT_FOUND does not stem from an outage.
pub const ABSENT_KEY: &str = "weir-absent";

/// The outcome of looking up a ref or an action result.
pub type Reply<T> = Result<T, Miss>;

/// A cache miss, classified by whether a mirroring cluster may conclude that the entry is absent.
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
    /// Index of the ref's URI in the request.
    pub index: usize,
    pub digest: Digest,
}

/// One instance of an upstream, as seen by one caller's requests.
#[async_trait]
pub trait UpstreamCache: BlobSource {
    fn name(&self) -> &str;

    fn config(&self) -> &Upstream;

    /// Finds the ref of the first URI that has one. `oldest` is the Unix time of the oldest push
    /// that the client accepts. For a URL, the call lasts as long as the upstream takes to download
    /// it.
    async fn find_ref(
        &self,
        kind: RefKind,
        uris: &[String],
        qualifiers: &[(String, String)],
        oldest: Option<u64>,
    ) -> Result<Reply<UpstreamRef>, SourceError>;

    /// Finds the result of an action. `size` is `None` for HTTP clients, which do not send it.
    async fn find_result(
        &self,
        action: BlobHash,
        size: Option<u64>,
    ) -> Result<Reply<ActionResult>, SourceError>;

    /// Returns a time in which the upstream has withdrawn nothing, as of a few seconds ago. Returns
    /// `None` if no withdrawal is known, as with every server other than Weir.
    async fn quiet_time(&self) -> Option<Duration>;

    /// Asks a Weir upstream whether it has reverted, removed or purged what a copy holds.
    async fn has_withdrawn(&self, copy: &CopyDescription) -> Result<bool, SourceError>;
}

/// The upstreams of the cluster.
pub trait Upstreams: Send + Sync + 'static {
    /// Returns the upstreams that cover the caller's instance, sorted by name. Returns none if the
    /// request has already passed through this cluster, or through too many others. The call is
    /// cheap if there are no upstreams.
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
