//! The steps of a purge that concern chunks. See [`weir_cluster::chunking::purge`].

use std::{collections::BTreeSet, time::Duration};

use tonic::Status;
use weir_cluster::{
    Digest, Error,
    chunking::purge::ChunkSurvey,
    state::{Command, ContentHash, Response},
};
use weir_proto::cluster::{PurgedChunks, purged_chunks::Blob};

use super::{Admin, to_status};

/// Time for the other gateways to learn that chunking is suspended, before the search begins.
const SUSPENSION_DELAY: Duration = Duration::from_secs(1);

/// Most blobs that a report names in each of its lists.
const NAMED_BLOBS: usize = 5;

impl Admin {
    /// Determines what a purge of these hashes would do to chunks. Changes nothing.
    pub(super) async fn survey_chunks(
        &self,
        hashes: &BTreeSet<ContentHash>,
    ) -> Result<ChunkSurvey, Status> {
        let state = self.fresh_state().await?;
        let survey = self.parts.chunks.survey(hashes, &state.blob_purges).await;
        survey
            .map_err(|error| nothing_purged("cannot determine which blobs use which chunks", error))
    }

    /// Purges blobs, all or none, with the chunks that only they use.
    pub(super) async fn purge_with_chunks(
        &self,
        blobs: &[BTreeSet<ContentHash>],
    ) -> Result<ChunkSurvey, Status> {
        let begun = self
            .parts
            .consensus
            .propose(Command::BeginChunkSearch)
            .await;
        let search = match begun.map_err(to_status)? {
            Response::Done { revision } => revision,
            Response::Refused { reason } => return Err(Status::failed_precondition(reason)),
        };
        let outcome = self.search_and_purge(search, blobs).await;
        if outcome.is_err() {
            // If this fails too, the search times out.
            let _ = self.propose(Command::EndChunkSearch { search }).await;
        }
        outcome
    }

    async fn search_and_purge(
        &self,
        search: u64,
        blobs: &[BTreeSet<ContentHash>],
    ) -> Result<ChunkSurvey, Status> {
        tokio::time::sleep(SUSPENSION_DELAY).await;
        let hashes = blobs.iter().flatten().copied().collect();
        let survey = self.survey_chunks(&hashes).await?;
        let mut list = None;
        if !survey.erased.is_empty() {
            let unfinished = self.fresh_state().await?.blob_purges.chunk_erasure();
            let earlier = unfinished.map(|erasure| erasure.list);
            let stored = self.parts.chunks.store_list(&survey.erased, earlier).await;
            let doing = "cannot store the list of chunks to erase";
            list = Some(stored.map_err(|error| nothing_purged(doing, error))?);
        }
        let purge = Command::PurgeChunkedBlobs {
            search,
            blobs: blobs.to_vec(),
            list,
            at: self.now(),
        };
        self.propose(purge).await?;
        Ok(survey)
    }
}

/// The report for the operator; none if the purge concerns no chunked blob.
pub(super) fn report(survey: &ChunkSurvey) -> Option<PurgedChunks> {
    let blob = |(blob, chunks): &(Digest, u64)| Blob {
        hash: blob.hash_hex(),
        size: blob.size,
        chunks: *chunks,
    };
    let named = |blobs: &[(Digest, u64)]| blobs.iter().take(NAMED_BLOBS).map(blob).collect();
    let report = PurgedChunks {
        erased: survey.exclusive_chunks,
        shared: survey.shared_chunks,
        sharing_blobs: survey.sharing.len() as u64,
        sharing: named(&survey.sharing),
        incomplete_blobs: survey.incomplete.len() as u64,
        incomplete: named(&survey.incomplete),
    };
    (report != PurgedChunks::default()).then_some(report)
}

fn nothing_purged(doing: &str, error: Error) -> Status {
    let status = to_status(error);
    let message = format!("nothing was purged: {doing}: {}", status.message());
    Status::new(status.code(), message)
}
