//! Tracks the clusters that a request has passed through on its way from upstream to upstream.

use std::sync::Arc;

use http::{HeaderMap, HeaderValue};
use weir_core::ClusterId;

/// The request header that lists the ids of those clusters, separated by commas.
pub const VIA: &str = "weir-via";

/// The metadata key that marks a GetCapabilities response whose request had already passed through
/// the responding cluster.
pub const LOOP_KEY: &str = "weir-loop";

/// The metadata key with which a GetCapabilities response tells a mirror the id of the responding
/// cluster.
pub const CLUSTER_KEY: &str = "weir-cluster";

/// Maximum number of clusters that forward a request. It bounds the requests that one miss can
/// cause.
const MAX_HOPS: usize = 4;

/// The clusters that have forwarded a request. The list is empty if the request comes directly from
/// a client. Anybody can send the header, but its only effect is that no upstream is queried.
#[derive(Clone, Default, Debug)]
pub struct Via(Option<Arc<[ClusterId]>>);

impl Via {
    /// Parses the header of a request. A malformed header is ignored.
    pub(crate) fn of(headers: &HeaderMap) -> Self {
        let parse = |value: &HeaderValue| {
            let ids = value.to_str().ok()?.split(',').take(MAX_HOPS);
            ids.map(|id| id.trim().parse().ok()).collect()
        };
        Self(headers.get(VIA).and_then(parse))
    }

    pub fn contains(&self, cluster: ClusterId) -> bool {
        self.clusters().contains(&cluster)
    }

    /// Returns the header with which `cluster` forwards the request, or `None` if it must not be
    /// forwarded.
    pub fn next_hop(&self, cluster: ClusterId) -> Option<HeaderValue> {
        let may_pass = self.clusters().len() < MAX_HOPS && !self.contains(cluster);
        may_pass.then(|| header(&[self.clusters(), &[cluster]].concat()))
    }

    /// Returns the header for a request from `cluster` that must not be forwarded any further.
    pub fn last_hop(cluster: ClusterId) -> HeaderValue {
        header(&[cluster; MAX_HOPS])
    }

    pub fn clusters(&self) -> &[ClusterId] {
        self.0.as_deref().unwrap_or_default()
    }
}

fn header(clusters: &[ClusterId]) -> HeaderValue {
    let ids: Vec<_> = clusters.iter().map(ClusterId::to_string).collect();
    HeaderValue::try_from(ids.join(",")).expect("ids are hexadecimal")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn received(value: HeaderValue) -> Via {
        let mut headers = HeaderMap::new();
        headers.insert(VIA, value);
        Via::of(&headers)
    }

    #[test]
    fn a_request_passes_each_cluster_once_and_four_at_most() {
        let mut via = Via::default();
        for id in 1..=4 {
            via = received(via.next_hop(ClusterId(id)).unwrap());
            assert_eq!(via.next_hop(ClusterId(1)), None);
        }
        assert_eq!(via.next_hop(ClusterId(5)), None);
        let last = received(Via::last_hop(ClusterId(1)));
        assert_eq!(last.next_hop(ClusterId(2)), None);
    }

    #[test]
    fn malformed_headers_are_ignored_and_long_ones_are_truncated() {
        let id = ClusterId(1);
        for text in ["", ",", "1", "größe", &format!("{id},x")] {
            let via = received(HeaderValue::from_bytes(text.as_bytes()).unwrap());
            assert!(via.clusters().is_empty(), "{text}");
        }
        assert_eq!(received(header(&[id; 100])).clusters().len(), MAX_HOPS);
    }
}
