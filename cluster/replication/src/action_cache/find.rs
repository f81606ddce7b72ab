//! Cluster-wide search for action results, for use by operators.

use std::collections::BTreeMap;

use futures::future::join_all;
use weir_core::{NodeId, types::key::ActionKey};
use weir_metadata::{
    ResultFilter,
    action_records::{self, FoundResult, ResultEvent, ResultPage},
};

use super::ActionCache;

/// One page of the action results in the cluster that match a filter.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct ClusterPage {
    pub page: ResultPage,
    /// Members that did not respond. Results that only they hold are missing from the page.
    pub silent: Vec<NodeId>,
}

impl ActionCache {
    /// Searches all members for results that match `filter`, starting after the key `after`. A node
    /// that does not have the newest version of a result may return an older one.
    pub async fn find(&self, filter: &ResultFilter, after: Option<ActionKey>) -> ClusterPage {
        let parts = &self.parts;
        let calls = self.members().into_iter().map(async |node| {
            let page = if node == parts.me {
                action_records::find(&*parts.local, filter, after).await
            } else {
                parts.peers.find_results(node, filter, after).await
            };
            (node, page)
        });
        let mut pages = Vec::new();
        let mut silent = Vec::new();
        for (node, page) in join_all(calls).await {
            match page {
                Ok(page) => pages.push(page),
                Err(error) => {
                    tracing::debug!(%node, %error, "a node did not list its results");
                    silent.push(node);
                }
            }
        }
        ClusterPage {
            page: merge(pages),
            silent,
        }
    }

    /// Records an event in the life of an action's result, in this node's event log.
    pub fn note(&self, action: ActionKey, event: ResultEvent) {
        self.parts.events.add(action, event);
    }

    /// Collects the events of an action's result from all members that respond, oldest first.
    pub async fn events(&self, action: ActionKey) -> Vec<ResultEvent> {
        let parts = &self.parts;
        let calls = self.members().into_iter().map(async |node| {
            if node == parts.me {
                return parts.events.of(action);
            }
            let events = parts.peers.result_events(node, action).await;
            events.unwrap_or_default()
        });
        let mut events = join_all(calls).await.concat();
        events.sort_by_key(|event| event.at);
        events
    }

    fn members(&self) -> Vec<NodeId> {
        let view = self.parts.view.borrow();
        view.state().members.keys().copied().collect()
    }
}

/// Merges the pages of several nodes, up to the last key that all of them cover. The newest version
/// of each result wins.
fn merge(pages: Vec<ResultPage>) -> ResultPage {
    let next = pages.iter().filter_map(|page| page.next).min();
    let mut found: BTreeMap<ActionKey, FoundResult> = BTreeMap::new();
    for (key, result) in pages.into_iter().flat_map(|page| page.found) {
        let is_in = next.is_none_or(|next| key <= next);
        let is_newer = |known: &FoundResult| known.version < result.version;
        if is_in && found.get(&key).is_none_or(is_newer) {
            found.insert(key, result);
        }
    }
    ResultPage { found, next }
}
