//! A read-only view of the cache for the web pages: artifacts, action results, builds and space
//! usage.
//!
//! Everything except the list of builds is accessed through an [`Instance`], which proves that the
//! viewer may pull from it. Refs come from this node's applied state, so browsing needs no quorum.
//! Reading a blob does not count as a use; otherwise viewing an artifact would delay its eviction.

pub mod builds;
pub mod catalog;
mod history;
pub(crate) mod instances;
mod names;
pub(crate) mod recount;
pub(crate) mod releases;
pub(crate) mod results;
mod sizes;
mod source;
pub(crate) mod space;

use std::sync::Arc;

use tokio::sync::Mutex;
use weir_cache::{removals::RemovalLog, result_finder::ResultFinder, sources::BlobSource};
use weir_core::{Keyspace, blob::ClusterBlobs};
use weir_listener::listen::caller::Connection;
use weir_metadata::{
    ClusterState,
    consensus::{Consensus, cluster_now},
};
use weir_replication::retention::RetentionAdmin;

use self::{
    builds::BuildLogs, history::EntryIndex, recount::Recount, releases::Releases, sizes::TreeSizes,
    space::Space,
};

/// The node's components that a `Browser` reads from.
pub struct BrowserParts {
    pub consensus: Arc<dyn Consensus>,
    pub blobs: Arc<dyn ClusterBlobs>,
    pub retention: RetentionAdmin,
    pub archive: Arc<dyn BlobSource>,
    pub results: ResultFinder,
    pub removals: RemovalLog,
    pub builds: Arc<dyn BuildLogs>,
}

/// Entry point for browsing the cache, which also holds the cached statistics. See the
/// [module](self).
pub struct Browser {
    parts: BrowserParts,
    history: Mutex<EntryIndex>,
    sizes: TreeSizes,
    space: Recount<Space>,
    releases: Recount<Releases>,
}

/// An instance that the viewer may see. Cheap to clone.
#[derive(Clone)]
pub struct Instance {
    browser: Arc<Browser>,
    name: Arc<str>,
    space: Keyspace,
    /// The instance's fallback, if it has one that the viewer may see.
    fallback: Option<Arc<str>>,
    /// The name of the instance's entry in lists, which it shares with others if it has a fallback.
    listed_name: Arc<str>,
}

impl Browser {
    pub fn new(parts: BrowserParts) -> Arc<Self> {
        Arc::new(Self {
            parts,
            history: Mutex::default(),
            sizes: TreeSizes::default(),
            space: Recount::default(),
            releases: Recount::default(),
        })
    }

    /// Returns the named instance, after validating the name and checking that the viewer may see
    /// it.
    pub fn instance(
        self: &Arc<Self>,
        viewer: &Connection,
        name: &str,
    ) -> Result<Instance, weir_cache::Error> {
        let caller = viewer.caller(name);
        let caller = caller.map_err(|error| weir_cache::Error::invalid(error.to_string()))?;
        if !viewer.may_see(name) {
            caller.check_pull()?;
        }
        Ok(Instance {
            browser: Arc::clone(self),
            name: name.into(),
            space: caller.keyspace(),
            fallback: viewer.visible_fallback(name).map(Arc::from),
            listed_name: instances::listed_name(viewer, name).into(),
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
    pub fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn listed_name(&self) -> &str {
        &self.listed_name
    }

    /// Returns the instance's fallback, if it has one that the viewer may see.
    pub(crate) fn fallback(&self) -> Option<Self> {
        self.fallback.clone().map(|name| Self {
            listed_name: Arc::clone(&name),
            name,
            fallback: None,
            ..self.clone()
        })
    }

    /// Returns the names of the instances in which a client's lookups are made.
    fn searched_names(&self) -> impl Iterator<Item = &str> {
        [self.name()].into_iter().chain(self.fallback.as_deref())
    }

    fn parts(&self) -> &BrowserParts {
        &self.browser.parts
    }
}
