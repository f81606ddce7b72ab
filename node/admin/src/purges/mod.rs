//! Lists the active purges with the progress of each node, and lifts them.

pub(crate) mod blobs;
pub mod chunk_search;
pub(crate) mod chunks;
pub(crate) mod returned;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::future::join_all;
use tokio::time::timeout;
use tonic::Status;
use weir_archive::Archive;
use weir_cache::result_finder::ResultFinder;
use weir_core::{BlobHash, NodeId};
use weir_metadata::{Command, ContentHash, blob_purges::MAX_BLOB_PURGES};
use weir_monitor::{
    member_reports::{Poller, fetch_report},
    status::count_text,
};
use weir_proto::cluster::{
    BlobHashes, ListPurgesResponse,
    list_purges_response::{Node, Purge},
};
use weir_replication::{chunking::purge::ChunkPurger, retention::RetentionAdmin};

use crate::cluster_handle::ClusterHandle;

/// Time to wait for a read barrier, after which the list is read from this node's own state.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);

/// Admin operations that purge blobs, and list and lift purges.
pub(crate) struct Purges {
    pub(crate) cluster: ClusterHandle,
    pub(crate) archive: Arc<Archive>,
    pub(crate) chunks: ChunkPurger,
    pub(crate) finder: ResultFinder,
    pub(crate) poller: Poller,
    pub(crate) retention: RetentionAdmin,
}

impl Purges {
    pub(crate) async fn list_purges(&self) -> ListPurgesResponse {
        let consensus = &self.cluster.consensus;
        let confirmed = timeout(BARRIER_TIMEOUT, consensus.barrier()).await;
        let state = consensus.state().borrow().clone();
        let list = state.blob_purges.list();
        let newest = list.keys().next_back().map_or(0, |purge| purge.number);
        let nodes = state.members.iter().map(|(id, member)| {
            let name = member.name.clone();
            let erased = state.blob_purges.erased_by(*id);
            async move {
                let obstacle = if erased < newest {
                    self.obstacle(*id).await
                } else {
                    String::new()
                };
                Node {
                    name,
                    erased,
                    obstacle,
                }
            }
        });
        let mut nodes = join_all(nodes).await;
        nodes.sort_by(|one, other| one.name.cmp(&other.name));
        let purges = list.into_iter().map(|(purge, hashes)| Purge {
            hashes: hashes.iter().map(ContentHash::to_string).collect(),
            at: purge.at,
            number: purge.number,
        });
        let archive = state.archive.as_ref();
        let remains =
            archive.and_then(|archive| archive.progress.remains_of(state.blob_purges.latest()));
        let (obstacle, remains) = match archive.map(|archive| &archive.progress) {
            Some(progress) if progress.erased_purge < newest => {
                (progress.error.as_deref().or(remains), None)
            }
            _ => (None, remains),
        };
        let chunks = state.blob_purges.purged_chunks();
        ListPurgesResponse {
            archive: archive.map(|archive| Node {
                name: archive.config.bucket.url.clone(),
                erased: archive.progress.erased_purge,
                obstacle: obstacle.unwrap_or_default().into(),
            }),
            archive_remains: remains.unwrap_or_default().into(),
            chunks: chunks.map(|list| list.to_string()).unwrap_or_default(),
            purges: purges.collect(),
            nodes,
            unconfirmed: !matches!(confirmed, Ok(Ok(()))),
        }
    }

    /// Lifts purges. A blob counts as purged if any of its hashes is.
    pub(crate) async fn lift_purges(&self, blobs: &[BlobHashes]) -> Result<String, Status> {
        let blobs = parse(blobs)?;
        let state = self.cluster.fresh_state().await?;
        let purges = &state.blob_purges;
        let purged_hash = |hashes: &BTreeSet<ContentHash>| {
            let purged = hashes.iter().find(|hash| purges.contains(&hash.0));
            // If no hash is purged, pass one anyway: the command is then rejected with an error
            // that names it.
            purged.or(hashes.first()).copied()
        };
        let hashes: BTreeSet<_> = blobs.iter().filter_map(purged_hash).collect();
        let mut lifted = purges.list();
        lifted.retain(|_, purged| !purged.is_disjoint(&hashes));
        self.cluster.propose(Command::LiftPurges { hashes }).await?;
        let mut message = format!(
            "lifted {}: clients can upload these blobs again",
            count_text(lifted.len(), "purge")
        );
        for (id, member) in &state.members {
            if lifted
                .keys()
                .any(|purge| purge.number > purges.erased_by(*id))
            {
                message += &format!(
                    "\n{} had not finished erasing: its copies may return",
                    member.name
                );
            }
        }
        Ok(message)
    }

    /// Returns the reason why a node cannot erase blobs now, or an empty string if none is known.
    async fn obstacle(&self, node: NodeId) -> String {
        match fetch_report(&self.poller, node).await {
            Err(error) => format!("it is unreachable, and erases when it returns ({error})"),
            Ok(report) if !report.volume.state().is_working() => {
                format!(
                    "its volume is {}: {}",
                    report.volume.state().name(),
                    report.volume.why
                )
            }
            Ok(_) => String::new(),
        }
    }
}

/// Parses the hashes of each blob in a request.
pub(crate) fn parse(blobs: &[BlobHashes]) -> Result<Vec<BTreeSet<ContentHash>>, Status> {
    let has_no_hash = |blob: &BlobHashes| blob.hashes.is_empty();
    if !(1..=MAX_BLOB_PURGES).contains(&blobs.len()) || blobs.iter().any(has_no_hash) {
        let expected = format!("expected 1 to {MAX_BLOB_PURGES} blobs, each with a hash");
        return Err(Status::invalid_argument(expected));
    }
    let hash = |text: &String| match BlobHash::parse(text) {
        Ok(blob) => Ok(ContentHash(blob.hash)),
        Err(error) => Err(Status::invalid_argument(error.to_string())),
    };
    blobs
        .iter()
        .map(|blob| blob.hashes.iter().map(hash).collect())
        .collect()
}
