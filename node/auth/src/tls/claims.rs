//! Detects that the nodes of another cluster call this node as one of their members.
//!
//! This happens when a member has lost its volume and has then created a cluster of its own. The
//! callers distrust its certificate and abort the handshake, so all that it learns is the requested
//! server name, which contains their cluster id. That name is not authenticated, so it is only
//! shown in the status and never stops the node.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use rustls::{
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use tokio::time::Instant;
use weir_core::ClusterId;

use super::between_nodes::SERVER_NAME_SUFFIX;

/// How long a call from another cluster is reported. Nodes call a member that seems to be down
/// every few seconds.
const CLAIM_LIFETIME: Duration = Duration::from_secs(20);

/// Tracks the last call on the peer port that was intended for a member of another cluster.
#[derive(Debug)]
pub struct Claims {
    /// This node's cluster, and those from which it was recovered.
    own: Vec<ClusterId>,
    last: Mutex<Option<(ClusterId, Instant)>>,
}

impl Claims {
    pub(super) fn new(own: Vec<ClusterId>) -> Arc<Self> {
        let last = Mutex::default();
        Arc::new(Self { own, last })
    }

    /// Records that a caller expects a member of the cluster with this id.
    pub fn record(&self, cluster: &str) {
        if let Some(other) = cluster.parse().ok().filter(|id| !self.own.contains(id)) {
            *self.last.lock() = Some((other, Instant::now()));
        }
    }

    /// Returns the id of another cluster that has called this node recently, if any.
    pub fn current(&self) -> Option<ClusterId> {
        let (cluster, at) = (*self.last.lock())?;
        (at.elapsed() < CLAIM_LIFETIME).then_some(cluster)
    }
}

/// Selects the certificate as `inner` does, and records the cluster that each handshake names.
#[derive(Debug)]
pub(super) struct RecordingResolver {
    pub(super) inner: Arc<dyn ResolvesServerCert>,
    pub(super) claims: Arc<Claims>,
}

impl ResolvesServerCert for RecordingResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let name = hello.server_name();
        if let Some(cluster) = name.and_then(|name| name.strip_suffix(SERVER_NAME_SUFFIX)) {
            self.claims.record(cluster);
        }
        self.inner.resolve(hello)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_recent_calls_of_other_clusters_count() {
        let claims = Claims::new(vec![ClusterId(1)]);
        claims.record(&ClusterId(1).to_string());
        claims.record("node");
        assert_eq!(claims.current(), None);
        claims.record(&ClusterId(2).to_string());
        assert_eq!(claims.current(), Some(ClusterId(2)));
        tokio::time::advance(CLAIM_LIFETIME).await;
        assert_eq!(claims.current(), None);
    }
}
