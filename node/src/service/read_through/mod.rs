//! Reads of blobs that are outside the cluster.

use std::sync::Arc;

use weir_cluster::Digest;

use super::sources::{BlobSource, SourceError};

/// The transfers of this node from sources into the cluster. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Transfers;

impl Transfers {
    /// Copies those of the blobs that the cluster is missing. On OK all are durable and leased.
    pub(crate) async fn copy(
        &self,
        _source: &Arc<dyn BlobSource>,
        _blobs: &[Digest],
    ) -> Result<(), SourceError> {
        Err(SourceError::Failed("SKELETON".into()))
    }
}
