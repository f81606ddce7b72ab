//! Lists and lifts the blocks that reverts have set.

use std::mem;

use futures::{StreamExt, TryStreamExt, stream};
use tonic::Status;
use weir_metadata::{
    Command,
    blocks::is_for_all_instances,
    history::Description,
    identity::{IdentityPattern, displayed},
    records::{Record, RecordKey},
};
use weir_proto::cluster::BlockedPush;

use super::ref_name;
use crate::{cluster_handle::ClusterHandle, progress::Updates, refs::REF_BATCH_SIZE, to_status};

/// Streams the blocks on the values that a writer pushed. If `lifts` is set, each block is lifted
/// before it is reported.
pub(super) fn select(
    cluster: ClusterHandle,
    writer: IdentityPattern,
    lifts: bool,
) -> Updates<BlockedPush> {
    let scan = Scan {
        cluster,
        writer,
        lifts,
        after: None,
        is_recorded: false,
    };
    let pages = stream::try_unfold(scan, |mut scan| async move {
        let page = scan.next_page().await?;
        Ok::<_, Status>(page.map(|page| (stream::iter(page).map(Ok), scan)))
    });
    pages.try_flatten().boxed()
}

struct Scan {
    cluster: ClusterHandle,
    writer: IdentityPattern,
    lifts: bool,
    after: Option<RecordKey>,
    /// `true` once the history has an entry for this lifting of blocks.
    is_recorded: bool,
}

impl Scan {
    async fn next_page(&mut self) -> Result<Option<Vec<BlockedPush>>, Status> {
        let page = self
            .cluster
            .consensus
            .applied_records(self.after.as_ref(), REF_BATCH_SIZE);
        let page = page.await.map_err(to_status)?;
        // Blocks sort before all other records.
        if !matches!(page.first(), Some((RecordKey::Block(..), _))) {
            return Ok(None);
        }
        self.after = page.last().map(|(key, _)| key.clone());
        let mut rows = Vec::new();
        let mut pushes = Vec::new();
        for record in page {
            if let (RecordKey::Block(key, digest), Record::Block(block)) = record
                && self.writer.matches(&block.writer)
            {
                // A block for all instances accompanies one that is listed, and is lifted with it.
                rows.extend((!is_for_all_instances(&key)).then(|| BlockedPush {
                    name: Some(ref_name(&key)),
                    digest: digest.to_string(),
                    pushed_by: displayed(&block.writer).into(),
                    blocked_at: block.at,
                }));
                pushes.push((key, digest));
            }
        }
        if self.lifts && !pushes.is_empty() {
            let lift = Command::BlockPushes {
                pushes,
                block: None,
            };
            let description = Description {
                subject: "blocked pushes".into(),
                old: format!("the reverted values of {}", self.writer.canonical()),
                new: "lifted".into(),
            };
            if mem::replace(&mut self.is_recorded, true) {
                self.cluster.propose(lift).await?
            } else {
                self.cluster.record(lift, description).await?
            }
        }
        Ok(Some(rows))
    }
}
