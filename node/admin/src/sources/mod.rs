//! Changes of upstreams and of the archive, and operations on them.

pub mod archive;
pub mod upstreams;

use std::sync::Arc;

use weir_archive::Archive;
use weir_cache::read_through::Transfers;
use weir_replication::retention::RetentionAdmin;
use weir_upstream::UpstreamClients;

use crate::cluster_handle::ClusterHandle;

/// Admin operations on upstreams and the archive.
pub(crate) struct Sources {
    pub(crate) cluster: ClusterHandle,
    pub(crate) archive: Arc<Archive>,
    pub(crate) retention: RetentionAdmin,
    pub(crate) transfers: Transfers,
    pub(crate) upstreams: Arc<UpstreamClients>,
}
