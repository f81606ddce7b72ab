//! The sender and recipient of a request, carried as gRPC metadata that every node checks.
//!
//! Addresses are reused, so the node at an address may be a different one, or belong to a different
//! cluster, than before. Every call therefore names its cluster and recipient, and any other node
//! rejects it.
//!
//! Every call also names its sender. A sender that was removed from the cluster is rejected with
//! that reason, and learns of it through [`RemovalNotice`]. An unknown sender is accepted, because
//! some nodes learn of a joining node before others.

use std::{collections::BTreeSet, str::FromStr};

use tokio::sync::watch;
use tonic::{Code, Request, Status, metadata::MetadataMap};
use weir_core::{ClusterId, NodeId};

use super::trace_context;

/// Metadata key for the cluster id, as 32 hexadecimal digits.
pub const CLUSTER_KEY: &str = "weir-cluster";
/// Metadata key for the recipient's node id, in decimal.
pub(crate) const NODE_KEY: &str = "weir-node";
/// Metadata key for the sender's node id, in decimal.
pub const FROM_KEY: &str = "weir-from";
/// Metadata key that marks a rejection because the sender was removed from the cluster.
pub(crate) const REMOVED_KEY: &str = "weir-removed";
/// Metadata key that marks a rejection because the sender's cluster was recovered. Its value is the
/// new cluster id.
const SUCCESSOR_KEY: &str = "weir-recovered-as";

/// Adds the cluster, the recipient, the sender and the current trace context to a request's
/// metadata.
pub fn stamp<T>(request: &mut Request<T>, cluster: ClusterId, from: NodeId, to: NodeId) {
    let metadata = request.metadata_mut();
    let named = [
        (CLUSTER_KEY, cluster.to_string()),
        (NODE_KEY, to.0.to_string()),
        (FROM_KEY, from.0.to_string()),
    ];
    for (key, value) in named {
        // The values only contain digits, so they are always valid header values.
        if let Ok(value) = value.parse() {
            metadata.insert(key, value);
        }
    }
    trace_context::add(metadata);
}

/// Rejects a request for another node or cluster with FAILED_PRECONDITION.
pub fn check(metadata: &MetadataMap, cluster: ClusterId, me: NodeId) -> Result<(), Status> {
    let named: Option<ClusterId> = value(metadata, CLUSTER_KEY);
    if named != Some(cluster) {
        let named = named.map_or_else(|| "no cluster".into(), |named| format!("cluster {named}"));
        let what = format!("request is for {named}, this is cluster {cluster}");
        return Err(Status::failed_precondition(what));
    }
    let named = value(metadata, NODE_KEY).map(NodeId);
    if named != Some(me) {
        let named = named.map_or_else(|| "no node".into(), |named| format!("node {named}"));
        let what = format!("request is for {named}, this is node {me}");
        return Err(Status::failed_precondition(what));
    }
    Ok(())
}

/// Rejects a request from a removed node with FAILED_PRECONDITION.
pub fn check_sender(metadata: &MetadataMap, removed: &BTreeSet<NodeId>) -> Result<(), Status> {
    let is_barred = |from: &NodeId| removed.contains(from);
    let Some(from) = sender(metadata).filter(is_barred) else {
        return Ok(());
    };
    let what = format!("node {from} was removed from the cluster");
    let mut status = Status::failed_precondition(what);
    if let Ok(value) = "1".parse() {
        status.metadata_mut().insert(REMOVED_KEY, value);
    }
    Err(status)
}

/// Builds the rejection for a member of a cluster that has been recovered as `successor`.
#[must_use]
pub fn recovered_as(successor: ClusterId) -> Status {
    let what = format!("the cluster was recovered as cluster {successor}");
    let mut status = Status::failed_precondition(what);
    if let Ok(value) = successor.to_string().parse() {
        status.metadata_mut().insert(SUCCESSOR_KEY, value);
    }
    status
}

/// Returns the new cluster id from a rejection built by [`recovered_as`], or `None` for any other
/// status.
#[must_use]
pub fn successor(status: &Status) -> Option<ClusterId> {
    value(status.metadata(), SUCCESSOR_KEY)
}

/// Returns the node that a request names as its sender.
#[must_use]
pub fn sender(metadata: &MetadataMap) -> Option<NodeId> {
    value(metadata, FROM_KEY).map(NodeId)
}

/// Returns `true` if a call was rejected because it was addressed to another node or cluster. The
/// connection then leads to the wrong node, and the address must be resolved again.
#[must_use]
pub fn is_misdirected(status: &Status) -> bool {
    // A peer's own errors carry details, and none of them has this code.
    status.code() == Code::FailedPrecondition
        && status.details().is_empty()
        && !status.metadata().contains_key(REMOVED_KEY)
}

/// Signals that peers have reported this node's removal from the cluster, or the recovery of its
/// cluster without it. Clones share the signal. A reported removal is unverified, so the waiting
/// task must confirm it before acting.
#[derive(Clone, Debug, Default)]
pub struct RemovalNotice {
    heard: watch::Sender<bool>,
    successor: watch::Sender<Option<ClusterId>>,
}

impl RemovalNotice {
    /// Inspects the status of a failed call, and records a removal or recovery that it reports.
    pub fn listen(&self, status: &Status) {
        if status.metadata().contains_key(REMOVED_KEY) {
            self.heard
                .send_if_modified(|heard| !std::mem::replace(heard, true));
        }
        if let Some(cluster) = successor(status) {
            self.report_successor(cluster);
        }
    }

    pub fn report_successor(&self, cluster: ClusterId) {
        self.successor.send_replace(Some(cluster));
    }

    /// Waits until a peer reports that this node's cluster was recovered, and returns the new
    /// cluster id.
    pub async fn successor(&self) -> ClusterId {
        let mut successor = self.successor.subscribe();
        loop {
            if let Some(cluster) = *successor.borrow_and_update() {
                return cluster;
            }
            // This cannot fail, because `self` holds the sender.
            let _ = successor.changed().await;
        }
    }

    /// Waits until a peer reports this node's removal, and then resets the signal.
    pub async fn heard(&self) {
        let mut heard = self.heard.subscribe();
        // This cannot fail, because `self` holds the sender.
        let _ = heard.wait_for(|heard| *heard).await;
        self.heard.send_replace(false);
    }
}

/// Parses the value of a metadata key. Returns `None` if it is absent or malformed.
pub fn value<T: FromStr>(metadata: &MetadataMap, key: &str) -> Option<T> {
    metadata.get(key)?.to_str().ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_node_that_is_meant_takes_a_request() {
        let cluster = ClusterId(7);
        let me = NodeId(42);
        let mut request = Request::new(());
        let rejected = |request: &Request<()>| check(request.metadata(), cluster, me).is_err();
        assert!(rejected(&request));
        stamp(&mut request, cluster, NodeId(1), me);
        assert!(!rejected(&request));
        stamp(&mut request, cluster, NodeId(1), NodeId(43));
        assert!(rejected(&request));
        stamp(&mut request, ClusterId(8), NodeId(1), me);
        assert!(rejected(&request));
        stamp(&mut request, cluster, NodeId(1), me);
        request
            .metadata_mut()
            .insert(NODE_KEY, "forty-two".parse().unwrap());
        assert!(rejected(&request));
    }

    #[tokio::test]
    async fn a_removed_sender_is_refused_and_told_and_no_other() {
        let removed = BTreeSet::from([NodeId(3)]);
        let mut request = Request::new(());
        let from = |request: &mut Request<()>, id| {
            stamp(request, ClusterId(7), NodeId(id), NodeId(42));
            check_sender(request.metadata(), &removed)
        };
        assert!(check_sender(Request::new(()).metadata(), &removed).is_ok());
        assert!(from(&mut request, 4).is_ok());
        let rejection = from(&mut request, 3).unwrap_err();
        assert!(rejection.message().contains("was removed"), "{rejection}");
        assert!(!is_misdirected(&rejection), "it is the node that was meant");
        let elsewhere = check(request.metadata(), ClusterId(7), NodeId(43)).unwrap_err();
        assert!(is_misdirected(&elsewhere));

        let removal_notice = RemovalNotice::default();
        removal_notice.listen(&elsewhere);
        assert!(!*removal_notice.heard.borrow());
        removal_notice.listen(&rejection);
        removal_notice.heard().await;
    }
}
