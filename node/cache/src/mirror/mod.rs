//! Mirroring of refs and action results from upstreams (docs/design/archive.md#mirroring).
//!
//! A hit at an upstream is served immediately, and its blobs are read through. It is published in
//! the cluster only after a background copy has stored its whole closure.

mod lookups;
mod refresh;
mod refs;
mod results;

use std::{sync::Arc, time::Duration};

use tokio::time::timeout;
use weir_core::{
    Digest,
    blob::{SMALL_BLOB_BYTES, Verified},
    task::spawn,
};

pub(super) use self::{refs::RefMirror, results::ResultMirror};
use weir_listener::listen::caller::Caller;
use weir_metadata::{ClusterState, upstreams};

use super::{
    closure_builder::{ClosureBuilder, ClosureError, Roots},
    copy_error::CopyError,
    read_through::{ReadThrough, Source, Sources, Transfers},
    sources::{SourceError, UpstreamCache},
};

/// Timeout for checking that the blobs of an upstream's hit are available.
const CHECK_TIMEOUT: Duration = Duration::from_secs(15);

async fn with_check_timeout(
    checks: impl Future<Output = Result<(), CopyError>>,
) -> Result<(), CopyError> {
    let checked = timeout(CHECK_TIMEOUT, checks).await;
    checked.map_err(|elapsed| CopyError::Transient(elapsed.to_string()))?
}

/// One instance of an upstream, with what is needed to read and copy its blobs.
#[derive(Clone)]
struct Remote {
    upstream: Arc<dyn UpstreamCache>,
    source: Source,
    transfers: Transfers,
}

impl Remote {
    /// Returns the upstreams that apply to a caller, in order.
    fn all(sources: &Sources, caller: &Caller) -> Vec<Self> {
        let remote = |upstream| Self {
            source: Source::upstream(Arc::clone(&upstream), caller),
            upstream,
            transfers: sources.transfers.clone(),
        };
        let upstreams = sources.upstreams.for_caller(caller);
        upstreams.into_iter().map(remote).collect()
    }

    /// Returns the caller's upstream from which an entry with this writer identity was copied.
    fn of_writer(sources: &Sources, caller: &Caller, writer: &str) -> Option<Self> {
        let name = upstreams::name_of(writer)?;
        let mut remotes = Self::all(sources, caller).into_iter();
        remotes.find(|remote| remote.upstream.name() == name)
    }

    /// `true` if the upstream is configured with `--drop-absent` in this state.
    fn drops_absent(&self, state: &ClusterState) -> bool {
        let config = self.upstream.config();
        // An absence confirmed by one server says nothing about a server that has since replaced
        // it.
        config.drop_absent && state.upstreams.get(self.upstream.name()) == Some(config)
    }

    /// Returns `false` once an operator has removed the upstream. Nothing copied from it is
    /// published after that.
    fn is_configured(&self) -> bool {
        self.transfers.settings.has_upstream(self.upstream.name())
    }

    fn store(&self) -> ReadThrough {
        ReadThrough::new(self.transfers.clone(), self.source.clone())
    }

    /// Checks cheaply that each blob is at the upstream or in the cluster.
    async fn check_present(&self, blobs: &[Digest]) -> Result<(), SourceError> {
        let transfers = &self.transfers;
        blobs.iter().try_for_each(|blob| transfers.admit(*blob))?;
        if blobs.is_empty() {
            return Ok(());
        }
        let missing = self.upstream.find_missing(blobs).await;
        // Some servers reject FindMissingBlobs from clients that may only read.
        let missing = missing.unwrap_or_else(|_| blobs.to_vec());
        if missing.is_empty() {
            return Ok(());
        }
        // An upstream that reads through itself serves blobs that it reports as missing.
        let absent = transfers.absent(&missing).await?;
        match absent.into_iter().min_by_key(|blob| blob.size) {
            Some(smallest) => transfers.probe(&self.source, smallest).await,
            None => Ok(()),
        }
    }

    /// Starts to copy the directories of a new tree in one call. They usually arrive before the
    /// client has its hit, and it would otherwise wait for a round trip at each level.
    fn copy_top_of_tree(&self, root: Digest) {
        let Self {
            upstream,
            transfers,
            ..
        } = self.clone();
        spawn(async move {
            if transfers
                .absent(&[root])
                .await
                .is_ok_and(|digests| !digests.is_empty())
            {
                let mut directories =
                    Verified::of_all(upstream.top_of_tree(root).await, root.space);
                directories.retain(|verified| verified.digest().size <= SMALL_BLOB_BYTES);
                transfers.store.put_batch(directories).await;
            }
        });
    }

    /// Copies these blobs, these directories and everything below them.
    async fn copy(&self, closures: &ClosureBuilder, roots: &Roots) -> Result<(), CopyError> {
        let store = self.store();
        let closure = closures.resolve(Arc::new(store.clone()), roots).await;
        let closure = closure.map_err(|error| match error {
            ClosureError::TargetAbsent(blob) => CopyError::from(store.explain_miss(blob)),
            error => error.into(),
        })?;
        Ok(self.transfers.copy_from(&self.source, &closure).await?)
    }
}
