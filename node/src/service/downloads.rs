//! Files by URL and checksum, for Bazel's remote downloader.

use std::sync::Arc;

use super::{blobs::Blobs, publish::Publisher, refs::RefFinder, settings::ClusterSettings};
use crate::download::Downloader;

pub(crate) struct DownloadParts {
    pub(crate) downloader: Arc<Downloader>,
    pub(crate) blobs: Arc<Blobs>,
    pub(crate) finder: RefFinder,
    pub(crate) publisher: Publisher,
    pub(crate) settings: ClusterSettings,
    pub(crate) consensus: Arc<dyn weir_cluster::raft::Consensus>,
}

#[derive(Clone)]
pub(crate) struct Downloads;

impl Downloads {
    pub(super) fn new(_parts: DownloadParts) -> Self {
        Self
    }
}
