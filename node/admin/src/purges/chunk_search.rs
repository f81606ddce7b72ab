//! The part of a purge that concerns chunks: finds the chunks that nothing else needs, and
//! schedules their erasure.
//!
//! A chunk is an ordinary blob. Another chunked blob may share it, which
//! [`weir_replication::chunking::purge`] finds out, and a ref may have the same bytes as a file.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use weir_cache::parts::Forms;
use weir_core::{Digest, Error};
use weir_metadata::{
    ChunkProof, ClusterState, Command, ContentHash, Ref, RefKey, Response, consensus::Consensus,
};
use weir_replication::{
    chunking::purge::{ChunkPurger, ChunkSurvey, erasure_list::MAX_HASHES},
    retention::{PAGE_REFS, RetentionAdmin, closure_batch_len},
};

/// Time for the other gateways to learn that chunking is suspended, before the search begins.
const SUSPENSION_DELAY: Duration = Duration::from_secs(1);

/// Maximum number of scans of the refs. Each scan after the first covers only the refs that changed
/// during the previous one.
const MAX_REF_SEARCHES: usize = 5;

/// Finds the chunks of purged blobs and proposes their purge. See the [module](self). Cheap to
/// clone.
#[derive(Clone)]
pub struct ChunkSearch {
    pub consensus: Arc<dyn Consensus>,
    pub chunks: ChunkPurger,
    pub retention: RetentionAdmin,
}

/// Error of a purge. Either nothing was purged, or the outcome is unknown.
#[derive(Debug, thiserror::Error)]
pub enum SearchError {
    #[error("nothing was purged: {0}: {1}")]
    Blobs(&'static str, Error),
    #[error("{0}")]
    Rejected(String),
    #[error(transparent)]
    Raft(#[from] Error),
}

impl ChunkSearch {
    /// Determines which chunked blobs a purge of these hashes would affect. Changes nothing.
    pub(crate) async fn survey(
        &self,
        hashes: &BTreeSet<ContentHash>,
        parts: &BTreeSet<[u8; 32]>,
    ) -> Result<ChunkSurvey, SearchError> {
        let state = self.fresh_state().await?;
        let survey = self.chunks.survey(hashes, parts, &state.blob_purges).await;
        survey.map_err(|error| {
            SearchError::Blobs("cannot determine which blobs use which chunks", error)
        })
    }

    /// Removes from a survey the chunks that some ref needs as a file, unless that ref contains one
    /// of `hashes`. Returns the revision of the last pin that was taken into account.
    pub(crate) async fn spare_files(
        &self,
        survey: &mut ChunkSurvey,
        hashes: &BTreeSet<ContentHash>,
    ) -> Result<u64, SearchError> {
        let mut state = self.fresh_state().await?;
        let mut searched = None;
        for _ in 0..MAX_REF_SEARCHES {
            let applied = self.consensus.roles().last_applied;
            let mut after = None;
            while !survey.erased.is_empty() {
                let mut page = self
                    .consensus
                    .applied_refs(after.as_ref(), PAGE_REFS)
                    .await?;
                let Some((last, _)) = page.last() else { break };
                after = Some(last.clone());
                page.retain(|(_, value)| Some(value.revision.max(value.pinned)) > searched);
                self.spare_page(survey, hashes, &state, &page).await?;
            }
            let seen = state.retention.pinned;
            searched = Some(applied);
            state = self.fresh_state().await?;
            if state.retention.pinned == seen {
                return Ok(seen);
            }
        }
        Err(SearchError::Rejected(
            "nothing was purged: refs are being pinned; run the command again".into(),
        ))
    }

    async fn spare_page(
        &self,
        survey: &mut ChunkSurvey,
        hashes: &BTreeSet<ContentHash>,
        state: &ClusterState,
        mut refs: &[(RefKey, Ref)],
    ) -> Result<(), SearchError> {
        let is_purged = |blob: &Digest| {
            hashes.contains(&ContentHash(blob.hash)) || state.blob_purges.contains(&blob.hash)
        };
        while !refs.is_empty() {
            let batch;
            (batch, refs) = refs.split_at(closure_batch_len(refs.iter().map(|pair| &pair.1)));
            let closures: Vec<_> = self.retention.closures(batch).await.collect();
            for ((key, found), closure) in batch.iter().zip(closures) {
                let closure = match closure {
                    Some(closure) => closure.into_iter().map(|(blob, _)| blob).collect(),
                    None => self.closure(state, key, found).await?,
                };
                if closure.iter().any(is_purged) {
                    continue;
                }
                for blob in closure {
                    if survey.erased.remove(&blob.hash) {
                        survey.exclusive_chunks = survey.exclusive_chunks.saturating_sub(1);
                        survey.shared_chunks += 1;
                        survey.sharing.push((blob, 1));
                    }
                }
            }
        }
        Ok(())
    }

    /// Reads the closure of a ref whose manifest the batched read did not find. Returns an empty
    /// closure if the nodes do not have to retain the ref's blobs.
    async fn closure(
        &self,
        state: &ClusterState,
        key: &RefKey,
        found: &Ref,
    ) -> Result<Vec<Digest>, SearchError> {
        let is_intact = state.damage_of(key, found).is_none();
        match self.retention.closure(found).await {
            Err(Error::NotFound(_)) => Ok(Vec::new()),
            Err(error) if found.has_pins() && is_intact && !state.is_archived(found) => Err(
                SearchError::Blobs("cannot read the manifest of a pinned ref", error),
            ),
            closure => Ok(closure.unwrap_or_default()),
        }
    }

    /// Atomically purges blobs, together with the chunks and `forms` that only they use. `at` is the Unix time
    /// of the purge.
    pub async fn purge(
        &self,
        blobs: &[BTreeSet<ContentHash>],
        forms: &Forms,
        at: u64,
    ) -> Result<ChunkSurvey, SearchError> {
        let _announced = self.chunks.announce_search();
        let search = self.propose(Command::BeginChunkSearch).await?;
        tracing::info!("searching for the chunks of purged blobs; large uploads are stored whole");
        let outcome = self.search_and_purge(search, blobs, forms, at).await;
        if outcome.is_err() {
            // If this fails too, the leader ends the search.
            let _ = self.propose(Command::EndChunkSearch { search }).await;
        }
        outcome
    }

    async fn search_and_purge(
        &self,
        search: u64,
        blobs: &[BTreeSet<ContentHash>],
        forms: &Forms,
        at: u64,
    ) -> Result<ChunkSurvey, SearchError> {
        tokio::time::sleep(SUSPENSION_DELAY).await;
        let hashes = blobs
            .iter()
            .flatten()
            .chain(&forms.containers)
            .copied()
            .collect();
        let mut survey = self.survey(&hashes, &forms.parts).await?;
        for erased in [&mut survey.erased, &mut survey.all] {
            erased.extend(forms.containers.iter().map(|hash| hash.0));
        }
        let pinned = self.spare_files(&mut survey, &hashes).await?;
        let state = self.fresh_state().await?;
        let unfinished = state
            .blob_purges
            .chunk_erasure()
            .map(|erasure| erasure.list);
        let list = self.store_list(&survey.erased, unfinished).await?;

        let chunks = if survey.all.len() <= MAX_HASHES {
            self.store_list(&survey.all, None).await?
        } else {
            // The newest purge matters most.
            list
        };
        let proof = Some(ChunkProof { pinned, chunks });
        let blobs = blobs.to_vec();
        self.propose(Command::PurgeChunkedBlobs {
            search,
            blobs,
            list,
            at,
            proof,
        })
        .await?;
        Ok(survey)
    }

    async fn store_list(
        &self,
        hashes: &BTreeSet<[u8; 32]>,
        earlier: Option<Digest>,
    ) -> Result<Option<Digest>, SearchError> {
        if hashes.is_empty() {
            return Ok(None);
        }
        let stored = self.chunks.store_list(hashes, earlier).await;
        let doing = "cannot store the list of chunks to erase";
        stored
            .map(Some)
            .map_err(|error| SearchError::Blobs(doing, error))
    }

    async fn fresh_state(&self) -> Result<Arc<ClusterState>, Error> {
        self.consensus.opened().await?;
        self.consensus.barrier().await?;
        Ok(self.consensus.state().borrow().clone())
    }

    async fn propose(&self, command: Command) -> Result<u64, SearchError> {
        match crate::attribution::propose(&*self.consensus, command).await? {
            Response::Done { revision } => Ok(revision),
            Response::Refused { reason } => Err(SearchError::Rejected(reason)),
        }
    }
}
