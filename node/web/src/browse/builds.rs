//! The builds that all nodes have recorded, and the reasons for their misses.

use std::{
    cmp::Reverse,
    collections::{HashMap, HashSet},
    time::Duration,
};

use async_trait::async_trait;
use futures::future::join_all;
use tokio::time::timeout;
use weir_cache::removals::Removal;
use weir_core::{BlobHash, types::key::ActionKey};
use weir_listener::{build_log::merge, listen::caller::Connection};
use weir_metadata::history::visible_reason;
use weir_proto::cluster::{
    Build, BuildClient, BuildEntry, BuildQuery, BuildRecords, Rebuild,
    build_entry::{Cache, Outcome},
};

use super::{Browser, Instance};

/// Timeout for querying the nodes for the recorded events of an action result.
const EVENTS_TIMEOUT: Duration = Duration::from_secs(1);

/// Access to the build logs of all nodes.
#[async_trait]
pub trait BuildLogs: Send + Sync {
    async fn read(&self, query: BuildQuery) -> Gathered<BuildRecords>;
}

/// Data collected from the nodes that responded to a query.
pub struct Gathered<T> {
    pub found: T,
    /// Names of the nodes that did not respond.
    pub unresponsive: Vec<String>,
}

/// Explanation of a build log entry: its outcome in a word or two, and any further details.
pub(crate) struct Reason {
    pub(crate) short: &'static str,
    pub(crate) details: String,
}

impl Browser {
    /// Returns the builds of all instances that the viewer may see, newest first and without their
    /// entries.
    pub(crate) async fn builds(&self, viewer: &Connection) -> Gathered<Vec<Build>> {
        let mut builds = self.read_builds(viewer, BuildQuery::default()).await;
        builds.found.sort_by_key(|build| Reverse(build.last_ms));
        builds
    }

    /// Returns a listed build with the same counts as its own page shows. The summary can be too
    /// high, because only the entries reveal that two nodes each counted a lookup of the same
    /// element.
    pub(crate) async fn recounted(&self, viewer: &Connection, build: &Build) -> Build {
        if !build.is_merged || build.projects.is_empty() || build.misses == 0 {
            return build.clone();
        }
        let query = BuildQuery {
            instance: Some(build.instance.clone()),
            client: build.client.clone(),
            since_ms: build.first_ms,
            rebuilds: false,
        };
        let mut builds = self.read_builds(viewer, query).await.found.into_iter();
        let exact = builds.find(|other| other.first_ms == build.first_ms);
        Build {
            entries: Vec::new(),
            ..exact.unwrap_or_else(|| build.clone())
        }
    }

    /// Reads and merges the builds that the viewer may see. A guest could be anybody, so guests see
    /// only the builds with their own identity and address.
    async fn read_builds(&self, viewer: &Connection, query: BuildQuery) -> Gathered<Vec<Build>> {
        let Gathered {
            mut found,
            unresponsive,
        } = self.parts.builds.read(query).await;
        found.builds.retain(|build| viewer.may_see(&build.instance));
        if viewer.is_guest() && !viewer.is_operator() {
            let identity = viewer.identity.to_string();
            let address = viewer
                .address
                .map(|address| address.ip().to_canonical().to_string());
            found.builds.retain(|build| {
                build
                    .client
                    .as_ref()
                    .is_some_and(|client| client.identity == identity)
                    && Some(&build.address) == address.as_ref()
            });
        }
        let found = merge(found.builds);
        Gathered {
            found,
            unresponsive,
        }
    }
}

impl Instance {
    /// Returns the build that `client` started at `since_ms`.
    pub(crate) async fn build(
        &self,
        viewer: &Connection,
        client: BuildClient,
        since_ms: u64,
    ) -> Gathered<Option<Build>> {
        let query = BuildQuery {
            client: Some(client),
            since_ms,
            ..self.query()
        };
        let Gathered {
            found,
            unresponsive,
        } = self.browser.read_builds(viewer, query).await;
        let found = found.into_iter().find(|build| build.first_ms >= since_ms);
        Gathered {
            found,
            unresponsive,
        }
    }

    /// Returns the artifacts that were rebuilt with different files, newest first.
    pub(crate) async fn rebuilds(&self, name_prefix: &str) -> Gathered<Vec<Rebuild>> {
        let query = BuildQuery {
            rebuilds: true,
            ..self.query()
        };
        let Gathered {
            found,
            unresponsive,
        } = self.parts().builds.read(query).await;
        let mut found = found.rebuilds;
        found.retain(|rebuild| rebuild.name.starts_with(name_prefix));
        found.sort_by_key(|rebuild| Reverse(rebuild.second.as_ref().map(|push| push.at)));
        let mut names = HashSet::new();
        found.retain(|rebuild| names.insert(rebuild.name.clone()));
        Gathered {
            found,
            unresponsive,
        }
    }

    /// Returns an explanation for each entry. A lookup records only that a name was absent. Whether
    /// it existed earlier is determined here, where the work does not slow down builds.
    pub(crate) async fn reasons(&self, entries: &[BuildEntry]) -> Vec<Reason> {
        let removals = self.removals(entries).await;
        let reasons = entries.iter().map(|entry| async {
            let earlier = removals
                .get(&entry.name)
                .into_iter()
                .flatten()
                .filter(|removal| removal.at <= entry.at);
            let removal = earlier
                .max_by_key(|removal| removal.at)
                .map(|removal| visible_reason(&removal.why, false));
            let short = match (entry.outcome(), entry.cache(), removal) {
                (Outcome::Absent, Cache::Actions, _) => self.reason_for_absent_result(entry).await,
                (Outcome::Absent, Cache::Values, _) => "never stored, or evicted",
                (Outcome::Absent, _, Some(why)) if why.contains("evicted") => "evicted",
                (Outcome::Absent, _, Some(_)) | (Outcome::Removed, ..) => "removed",
                (Outcome::Absent, _, None) => "never pushed",
                (Outcome::Incomplete, ..) => "incomplete",
                (Outcome::Denied, ..) => "denied",
                (Outcome::Unreachable, ..) => "cluster degraded",
                (Outcome::Hit, ..) => "hit",
                (Outcome::Pushed, ..) => "pushed",
                (Outcome::Dropped, ..) => "not kept",
            };
            let details = removal.unwrap_or_default().to_owned();
            Reason { short, details }
        });
        join_all(Vec::from_iter(reasons)).await
    }

    fn query(&self) -> BuildQuery {
        BuildQuery {
            instance: Some(self.name().to_owned()),
            ..BuildQuery::default()
        }
    }

    /// Returns the removals of the refs that the entries report as absent, by URI.
    async fn removals(&self, entries: &[BuildEntry]) -> HashMap<String, Vec<Removal>> {
        let is_absent = |entry: &&BuildEntry| {
            (entry.cache(), entry.outcome()) == (Cache::Refs, Outcome::Absent)
        };
        let uris = HashSet::from_iter(
            entries
                .iter()
                .filter(is_absent)
                .map(|entry| entry.name.clone()),
        );
        let mut by_uri = HashMap::<_, Vec<_>>::new();
        if !uris.is_empty() {
            let parts = self.parts();
            let instances = self.searched_names().map(String::from).collect();
            let found = parts.removals.find_uris(&*parts.consensus, instances, uris);
            for (key, removals) in found.await.unwrap_or_default() {
                by_uri.entry(key.uri).or_default().extend(removals);
            }
        }
        by_uri
    }

    async fn reason_for_absent_result(&self, entry: &BuildEntry) -> &'static str {
        let Ok(action) = BlobHash::parse(&entry.name) else {
            return "absent";
        };
        let cache = &self.parts().results.cache;
        let keys = self.searched_names().flat_map(|instance| {
            (self.hash_variants(action)).map(move |hash| ActionKey::of(instance, hash))
        });
        let events = join_all(Vec::from_iter(keys.map(|key| cache.events(key))));
        let Ok(events) = timeout(EVENTS_TIMEOUT, events).await else {
            return "absent";
        };
        // Ignore the build's own push, which follows the lookup, though often in the same second.
        let events = events.into_iter().flatten();
        let is_earlier = |at: u64, is_push: bool| at + u64::from(is_push) <= entry.at;
        let earlier = events.filter(|event| is_earlier(event.at, event.refused.is_some()));
        match earlier.max_by_key(|event| event.at) {
            Some(event) if event.refused.is_some() => "push denied",
            Some(_) => "evicted",
            None => "never pushed",
        }
    }
}
