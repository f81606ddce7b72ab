//! The builds that all nodes have recorded, and the reasons for their misses.

use std::{
    cmp::Reverse,
    collections::{HashMap, HashSet},
    time::Duration,
};

use async_trait::async_trait;
use futures::future::join_all;
use tokio::time::timeout;
use weir_core::{BlobHash, task::spawn_blocking, types::key::ActionKey};
use weir_proto::cluster::{
    Build, BuildClient, BuildEntry, BuildQuery, BuildRecords, Rebuild,
    build_entry::{Cache, Outcome},
};
use weir_server::{build_log::merge, listen::caller::Connection};

use super::{Browser, Instance};

/// Longest wait for what the nodes remember of a result.
const EVENTS_TIMEOUT: Duration = Duration::from_secs(1);

/// The logs of all nodes.
#[async_trait]
pub trait BuildLogs: Send + Sync {
    async fn read(&self, query: BuildQuery) -> Gathered<BuildRecords>;
}

/// What the nodes know.
pub struct Gathered<T> {
    pub found: T,
    /// Names of the nodes that did not respond.
    pub silent: Vec<String>,
}

/// An outcome in a word or two, and what else is known about it.
pub(crate) struct Reason {
    pub(crate) short: &'static str,
    pub(crate) details: String,
}

impl Browser {
    /// The builds in all instances that a viewer may see, without their entries. Newest first.
    pub(crate) async fn builds(&self, viewer: &Connection) -> Gathered<Vec<Build>> {
        let mut builds = self.read_builds(viewer, BuildQuery::default()).await;
        builds.found.sort_by_key(|build| Reverse(build.last_ms));
        builds
    }

    /// A build of the list as its own page counts it. Only the entries show that two nodes have
    /// each counted a lookup of the same element.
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
        let exact = builds.find(|it| it.first_ms == build.first_ms);
        Build {
            entries: Vec::new(),
            ..exact.unwrap_or_else(|| build.clone())
        }
    }

    /// Guests, who may be anybody, see only the builds of their own identity and address.
    async fn read_builds(&self, viewer: &Connection, query: BuildQuery) -> Gathered<Vec<Build>> {
        let Gathered { mut found, silent } = self.parts.builds.read(query).await;
        found.builds.retain(|build| viewer.may_see(&build.instance));
        if viewer.is_guest() && !viewer.is_operator() {
            let identity = viewer.identity.to_string();
            let address = viewer.address.map(|it| it.ip().to_canonical().to_string());
            found.builds.retain(|build| {
                build
                    .client
                    .as_ref()
                    .is_some_and(|it| it.identity == identity)
                    && Some(&build.address) == address.as_ref()
            });
        }
        let found = merge(found.builds);
        Gathered { found, silent }
    }
}

impl Instance {
    /// The build of a client that began at this time.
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
        let Gathered { found, silent } = self.browser.read_builds(viewer, query).await;
        let found = found.into_iter().find(|build| build.first_ms >= since_ms);
        Gathered { found, silent }
    }

    /// Artifacts that were built again with different files, newest first.
    pub(crate) async fn rebuilds(&self, name_prefix: &str) -> Gathered<Vec<Rebuild>> {
        let query = BuildQuery {
            rebuilds: true,
            ..self.query()
        };
        let Gathered { found, silent } = self.parts().builds.read(query).await;
        let mut found = found.rebuilds;
        found.retain(|rebuild| rebuild.name.starts_with(name_prefix));
        found.sort_by_key(|rebuild| Reverse(rebuild.second.as_ref().map(|push| push.at)));
        let mut names = HashSet::new();
        found.retain(|rebuild| names.insert(rebuild.name.clone()));
        Gathered { found, silent }
    }

    /// The reason for each entry. A lookup knows only that a name is absent; whether it was there
    /// before is found out here, where it costs builds nothing.
    pub(crate) async fn reasons(&self, entries: &[BuildEntry]) -> Vec<Reason> {
        let removals = self.removals(entries).await;
        let reasons = entries.iter().map(|entry| async {
            let removal = removals.get(&entry.name).filter(|(at, _)| *at <= entry.at);
            let short = match (entry.outcome(), entry.cache(), removal) {
                (Outcome::Absent, Cache::Actions, _) => self.fate_of_result(entry).await,
                (Outcome::Absent, Cache::Values, _) => "never stored, or evicted",
                (Outcome::Absent, _, Some((_, why))) if why.contains("evicted") => "evicted",
                (Outcome::Absent, _, Some(_)) | (Outcome::Removed, ..) => "removed",
                (Outcome::Absent, _, None) => "never pushed",
                (Outcome::Incomplete, ..) => "incomplete",
                (Outcome::Denied, ..) => "denied",
                (Outcome::Unreachable, ..) => "cluster degraded",
                (Outcome::Hit, ..) => "hit",
                (Outcome::Pushed, ..) => "pushed",
                (Outcome::Dropped, ..) => "not kept",
            };
            // What follows a colon may name an operator.
            let details = removal.and_then(|(_, why)| why.split(':').next());
            let details = details.unwrap_or_default().to_owned();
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

    /// When and why the absent refs among the entries were last removed.
    async fn removals(&self, entries: &[BuildEntry]) -> HashMap<String, (u64, String)> {
        let is_absent =
            |it: &&BuildEntry| (it.cache(), it.outcome()) == (Cache::Refs, Outcome::Absent);
        let uris = Vec::from_iter(entries.iter().filter(is_absent).map(|it| it.name.clone()));
        if uris.is_empty() {
            return HashMap::new();
        }
        let (log, instance) = (self.parts().removals.clone(), self.name.clone());
        let found = spawn_blocking(move || log.find_uris(&instance, &uris)).await;
        let found = found.into_iter().flatten().flatten();
        found.map(|it| (it.key.uri, (it.at, it.why))).collect()
    }

    async fn fate_of_result(&self, entry: &BuildEntry) -> &'static str {
        let Ok(action) = BlobHash::parse(&entry.name) else {
            return "absent";
        };
        let cache = &self.parts().results.cache;
        let keys = self
            .readings(action)
            .map(|it| ActionKey::of(self.name(), it));
        let events = join_all(Vec::from_iter(keys.map(|key| cache.events(key))));
        let Ok(events) = timeout(EVENTS_TIMEOUT, events).await else {
            return "absent";
        };
        // The build's own push comes later, though often in the same second.
        let mut events = events.into_iter().flatten();
        let is_earlier = |at: u64, is_push: bool| at + u64::from(is_push) <= entry.at;
        match events.rfind(|it| is_earlier(it.at, it.refused.is_some())) {
            Some(event) if event.refused.is_some() => "push denied",
            Some(_) => "evicted",
            None => "never pushed",
        }
    }
}
