//! Erases the parts in which clients upload a purged blob again.
//!
//! The stores cannot reject such a part, because a corrected file usually has most of the same ones.
//! Only the end of the upload shows what they belong to, so the purge is then repeated.

use std::{collections::BTreeSet, iter, time::Duration};

use tokio::{sync::mpsc, time::sleep};
use weir_cache::parts::{Forms, Returned};
use weir_core::background::Task;

use super::chunk_search::{ChunkSearch, SearchError};

/// Pause after a search. Each reads all chunk lists, and large uploads are stored whole meanwhile.
const PAUSE: Duration = Duration::from_secs(10);

pub(crate) async fn erase(search: ChunkSearch, mut queue: mpsc::Receiver<Returned>, task: Task) {
    while let Some(first) = queue.recv().await {
        let others = iter::from_fn(|| queue.try_recv().ok());
        let returned = Vec::from_iter(iter::once(first).chain(others));
        while let Err(error) = task.run(repeat_purges(&search, &returned)).await {
            tracing::warn!(%error, "cannot erase the parts of a purged blob; will retry");
            sleep(PAUSE).await;
        }
        sleep(PAUSE).await;
    }
}

async fn repeat_purges(search: &ChunkSearch, returned: &[Returned]) -> Result<(), SearchError> {
    search.consensus.barrier().await?;
    let purges = search.consensus.state().borrow().blob_purges.list();
    for (purge, hashes) in purges {
        let uploads = returned
            .iter()
            .filter(|returned| hashes.contains(&returned.whole));
        let parts = BTreeSet::from_iter(
            uploads
                .flat_map(|returned| &returned.parts)
                .map(|digest| digest.hash),
        );
        if !parts.is_empty() {
            tracing::info!("a client has uploaded a purged blob in parts: purging it again");
            let forms = Forms {
                parts,
                ..Forms::default()
            };
            search.purge(&[hashes], &forms, purge.at).await?;
        }
    }
    Ok(())
}
