//! Serves archived refs whose blobs were evicted from the nodes, and copies those blobs back from
//! the archive.

use std::{pin::pin, sync::Arc, time::Duration};

use futures::FutureExt;
use tokio::time::timeout;
use weir_core::Digest;
use weir_listener::config::ApiConfig;
use weir_metadata::{Ref, refs::ClosureId};

use super::{
    completeness::{CLOSURE_COPIES, read_closure},
    jobs::{Job, Jobs},
    read_through::{ReadThrough, Source, Sources, Transfers},
    sources::SourceError,
};

/// Timeout for checking a ref against the archive, after which the lookup is a miss. It is extended
/// while the bucket is throttling requests.
const CHECK_TIMEOUT: Duration = Duration::from_secs(15);

/// Decides whether archived refs can be served.
pub(super) struct ArchivedRefs {
    sources: Sources,
    /// Background jobs that copy closures back into the cluster.
    restores: Jobs<ClosureId, ()>,
}

impl ArchivedRefs {
    pub(super) fn new(sources: Sources, config: &ApiConfig) -> Arc<Self> {
        let restores = Jobs::new(config);
        Arc::new(Self { sources, restores })
    }

    /// Returns `true` if the archive responds and has every blob of the ref that the cluster is
    /// missing. Those blobs are then copied back in the background.
    pub(super) async fn serve(&self, found: &Ref) -> bool {
        let Some(archive) = self.sources.archive() else {
            return false;
        };
        let transfers = &self.sources.transfers;
        if let Err(error) = check_in_time(transfers, &archive, found).await {
            if let SourceError::NotFound(blob) = error {
                archive.blobs.report_gap(blob);
            }
            let revision = found.revision;
            tracing::debug!(revision, ?error, "an archived ref cannot be served");
            return false;
        }
        let parts = Arc::new((transfers.clone(), archive, found.clone()));
        let attempt = move || {
            let parts = Arc::clone(&parts);
            let restore = async move {
                let (transfers, archive, found) = &*parts;
                let closure = closure(transfers, archive, found).await?;
                Ok(transfers.copy_from(archive, &closure).await?)
            };
            restore.boxed()
        };
        let job = Job {
            subject: format!("the archived closure of {}", found.value.digest),
            value: (),
            bytes: size_of::<Ref>(),
            delay: transfers.activity.quiet(),
            attempt: Box::new(attempt),
        };
        self.restores.submit(found.closure_id(), job);
        true
    }
}

async fn check_in_time(
    transfers: &Transfers,
    archive: &Source,
    found: &Ref,
) -> Result<(), SourceError> {
    let mut checking = pin!(check(transfers, archive, found));
    loop {
        match timeout(CHECK_TIMEOUT, &mut checking).await {
            // Keep waiting: each throttled request has its own timeout.
            Err(_) if archive.blobs.is_throttled() => {}
            checked => return checked.map_err(SourceError::failed)?,
        }
    }
}

async fn check(transfers: &Transfers, archive: &Source, found: &Ref) -> Result<(), SourceError> {
    let manifest_bytes = found.value.manifest.map_or(0, |digest| digest.size);
    let share = transfers.limits.responses.for_the_node();
    let memory = share.acquire(manifest_bytes * CLOSURE_COPIES).await;
    let memory = memory.map_err(SourceError::failed)?;
    let closure = closure(transfers, archive, found).await?;
    let absent = transfers.absent(&closure).await?;
    absent
        .iter()
        .try_for_each(|blob| transfers.admit_read(archive, *blob))?;
    let Some(smallest) = absent.iter().copied().min_by_key(|blob| blob.size) else {
        return Ok(());
    };
    if let Some(lost) = archive.blobs.find_missing(&absent).await?.first() {
        return Err(SourceError::NotFound(*lost));
    }
    drop((closure, absent, memory));
    // The index is local, so only a read shows that the bucket responds.
    transfers.probe(archive, smallest).await
}

async fn closure(
    transfers: &Transfers,
    archive: &Source,
    found: &Ref,
) -> Result<Vec<Digest>, SourceError> {
    let store = ReadThrough::new(transfers.clone(), archive.clone());
    let manifest = found.value.manifest.unwrap_or(found.value.digest);
    let closure = read_closure(&store, found).await?;
    closure.ok_or_else(|| store.explain_miss(manifest))
}
