//! A read-only view of the cache for people: its artifacts, results, builds and space.
//!
//! All but the list of builds is reached through an [`Instance`], which proves that the viewer may pull in it. Refs
//! come from this node's applied state, so browsing needs no quorum. Reading a blob does not count
//! as a use, or looking at an artifact would keep it.

pub(crate) mod builds;
pub(crate) mod catalog;
mod names;
pub(crate) mod recount;
pub(crate) mod releases;
pub(crate) mod results;
mod sizes;
mod source;
pub(crate) mod space;

use std::sync::Arc;

use weir_cluster::{
    Keyspace, blob::ClusterBlobs, raft::Consensus, retention::RetentionAdmin, state::ClusterState,
};

use self::{
    builds::BuildLogs, recount::Recount, releases::Releases, sizes::TreeSizes, space::Space,
};
use crate::{
    clock::cluster_now,
    listen::caller::Connection,
    removals::RemovalLog,
    service::{self, result_finder::ResultFinder, sources::BlobSource},
};

/// Dependencies of the browser.
pub(crate) struct BrowserParts {
    pub(crate) consensus: Arc<dyn Consensus>,
    pub(crate) blobs: Arc<dyn ClusterBlobs>,
    pub(crate) retention: RetentionAdmin,
    pub(crate) archive: Arc<dyn BlobSource>,
    pub(crate) results: ResultFinder,
    pub(crate) removals: RemovalLog,
    pub(crate) builds: Arc<dyn BuildLogs>,
}

/// See the [module](self).
pub(crate) struct Browser {
    parts: BrowserParts,
    sizes: TreeSizes,
    space: Recount<Space>,
    releases: Recount<Releases>,
}

/// An instance that the viewer may see. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Instance {
    browser: Arc<Browser>,
    name: Arc<str>,
    space: Keyspace,
}

impl Browser {
    pub(crate) fn new(parts: BrowserParts) -> Arc<Self> {
        Arc::new(Self {
            parts,
            sizes: TreeSizes::default(),
            space: Recount::default(),
            releases: Recount::default(),
        })
    }

    /// Checks the name of an instance, and the viewer's permission in it.
    pub(crate) fn instance(
        self: &Arc<Self>,
        viewer: &Connection,
        name: &str,
    ) -> Result<Instance, service::Error> {
        let caller = viewer.caller(name);
        let caller = caller.map_err(|error| service::Error::invalid(error.to_string()))?;
        if !viewer.may_see(name) {
            caller.check_pull()?;
        }
        Ok(Instance {
            browser: Arc::clone(self),
            name: name.into(),
            space: caller.keyspace(),
        })
    }

    pub(crate) fn state(&self) -> Arc<ClusterState> {
        self.parts.consensus.state().borrow().clone()
    }

    pub(crate) fn now(&self) -> u64 {
        cluster_now(&*self.parts.consensus)
    }
}

impl Instance {
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    fn parts(&self) -> &BrowserParts {
        &self.browser.parts
    }
}
