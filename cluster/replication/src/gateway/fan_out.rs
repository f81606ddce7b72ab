//! Pure functions that choose the recipients of requests that must reach every copy of a blob, not
//! just a quorum.

use std::collections::BTreeMap;

use weir_core::{Digest, NodeId};
use weir_metadata::placement::view::View;

/// Maximum number of nodes queried concurrently. This is background work, and must not flood a
/// large cluster.
pub(super) const CONCURRENT_NODES: usize = 16;

/// The blobs to include in the request to each node.
pub(super) type Requests = BTreeMap<NodeId, Vec<Digest>>;

/// Groups blobs into one request for each of their recipients.
pub(super) fn by_node(blobs: &[Digest], recipients: impl Fn(Digest) -> Vec<NodeId>) -> Requests {
    let mut requests = Requests::new();
    for blob in blobs {
        for node in recipients(*blob) {
            requests.entry(node).or_default().push(*blob);
        }
    }
    requests
}

/// Returns the owners of a blob that are still members.
pub(super) fn owners(view: &View, blob: Digest) -> Vec<NodeId> {
    view.live_owners(blob).collect()
}

/// Returns the members other than the current owners that may hold a blob: former owners and
/// fallback replicas.
pub(super) fn other_holders(view: &View, blob: Digest) -> Vec<NodeId> {
    let holders = view.holders(blob);
    [holders.former, holders.fallbacks].concat()
}
