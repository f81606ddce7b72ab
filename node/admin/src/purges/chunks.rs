//! Converts the results and errors of a purge's chunk search for the operator.

use std::sync::Arc;

use tonic::Status;
use weir_core::Digest;
use weir_proto::cluster::{PurgedChunks, purged_chunks::Blob};
use weir_replication::chunking::purge::ChunkSurvey;

use crate::{
    purges::{
        Purges,
        chunk_search::{ChunkSearch, SearchError},
    },
    to_status,
};

/// Maximum number of blobs in each list of a report.
const MAX_LISTED_BLOBS: usize = 5;

impl Purges {
    pub(crate) fn chunk_search(&self) -> ChunkSearch {
        ChunkSearch {
            consensus: Arc::clone(&self.cluster.consensus),
            chunks: self.chunks.clone(),
            retention: self.retention.clone(),
        }
    }
}

/// Returns the report for the operator, or `None` if the purge affects no chunked blob.
pub(crate) fn report(survey: &ChunkSurvey) -> Option<PurgedChunks> {
    let blob = |(blob, chunks): &(Digest, u64)| Blob {
        hash: blob.hash_hex(),
        size: blob.size,
        chunks: *chunks,
    };
    let named = |blobs: &[(Digest, u64)]| blobs.iter().take(MAX_LISTED_BLOBS).map(blob).collect();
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

impl From<SearchError> for Status {
    fn from(error: SearchError) -> Self {
        let message = error.to_string();
        match error {
            SearchError::Blobs(_, cause) => Self::new(to_status(cause).code(), message),
            SearchError::Rejected(reason) => Self::failed_precondition(reason),
            SearchError::Raft(cause) => to_status(cause),
        }
    }
}
