//! Read order: the nodes to query for a blob, nearest first.
//!
//! This module is pure: the same holders and distances always give the same order.

use std::time::Duration;

use weir_core::NodeId;
use weir_metadata::placement::view::Holders;

/// A node's distance from the reading node. Nodes with a smaller distance are queried first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Distance {
    /// `false` for the reading node itself.
    pub remote: bool,
    /// `true` if the node failed recently, which sorts it after otherwise comparable nodes.
    pub recently_failed: bool,
    pub other_zone: bool,
    /// The node's smoothed time to first byte. It is zero for a node that was never queried, so
    /// that it gets tried.
    pub latency: Duration,
}

/// Sorts the nodes that may hold a blob: this node, then the owners and then the former owners,
/// each nearest first, and finally the fallback replicas in the order in which writers choose them.
///
/// Former owners precede fallback replicas because a handoff in progress is far more common than a
/// write during which all owners were down. This node comes first if it is among `holders`, because
/// querying it needs no message. `get` initially passes only the owners.
#[must_use]
pub(crate) fn read_order(
    me: NodeId,
    holders: &Holders,
    distance: impl Fn(NodeId) -> Distance,
) -> Vec<NodeId> {
    let nearest_first = |nodes: &[NodeId]| {
        let mut nodes = nodes.to_vec();
        nodes.sort_by_key(|node| distance(*node));
        nodes
    };
    let mut order = nearest_first(&holders.owners);
    order.extend(nearest_first(&holders.former));
    order.extend(&holders.fallbacks);
    if let Some(index) = order.iter().position(|node| *node == me) {
        order[..=index].rotate_right(1);
    }
    order
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(ids: &[u64]) -> Vec<NodeId> {
        ids.iter().map(|id| NodeId(*id)).collect()
    }

    /// Returns the read order. Nodes below 10 are in the zone of node 1, node 9 has recently
    /// failed, and each node's latency in milliseconds equals its id.
    fn order(me: u64, owners: &[u64], former: &[u64], fallbacks: &[u64]) -> Vec<u64> {
        let holders = Holders {
            owners: ids(owners),
            former: ids(former),
            fallbacks: ids(fallbacks),
            ..Holders::default()
        };
        let order = read_order(NodeId(me), &holders, |node| Distance {
            remote: node.0 != me,
            recently_failed: node.0 == 9,
            other_zone: node.0 >= 10,
            latency: Duration::from_millis(node.0),
        });
        order.into_iter().map(|node| node.0).collect()
    }

    #[test]
    fn self_then_zone_then_fastest_then_former_owners_then_fallbacks() {
        assert_eq!(order(1, &[12, 3, 1], &[], &[]), [1, 3, 12]);
        assert_eq!(order(1, &[12, 11, 3], &[], &[]), [3, 11, 12]);
        assert_eq!(order(1, &[9, 12, 3], &[], &[]), [3, 12, 9]);
        assert_eq!(order(1, &[12], &[20, 2], &[30, 25]), [12, 2, 20, 30, 25]);
        assert_eq!(order(1, &[12, 11], &[2], &[30, 1]), [1, 11, 12, 2, 30]);
        assert_eq!(order(1, &[], &[], &[]), [0; 0]);
    }
}
