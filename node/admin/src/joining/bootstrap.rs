//! Bootstraps a cluster from machines that start unattended.
//!
//! All machines have the same list of peer addresses and the same secret. The first in the list
//! creates the cluster, but only after all the others have requested to join, which a node with
//! data never does. So a first node that has lost its volume does not create a second cluster next
//! to the existing one; it joins that cluster like the others.

use std::{collections::BTreeSet, sync::Arc};

use anyhow::Context;
use axum::middleware::from_fn_with_state;
use tokio::sync::watch;
use tonic::{Request, Response, Status, service::Routes};
use weir_auth::{
    access::{Access, AccessSource},
    tls::{ClusterCa, NodeTls, PeerTlsMode},
};
use weir_core::entropy::rng;
use weir_core::{ClusterId, NodeId};
use weir_listener::listen::{Listener, RunningServer};
use weir_metadata::JoinKey;
use weir_proto::cluster::{
    IdentifyRequest, IdentifyResponse, JoinRequest, JoinResponse,
    joining_server::{Joining, JoiningServer},
};

use super::{
    JoinSecret,
    limit::{Joins, limit},
    verify,
};

/// The server on the peer port of a machine that has no cluster yet.
pub struct Bootstrap {
    server: RunningServer,
    missing: watch::Receiver<BTreeSet<String>>,
}

/// Service that responds to join requests before the cluster exists.
struct BootstrapService {
    node: NodeId,
    /// `true` on the first machine in the list, which creates the cluster.
    is_first: bool,
    key: JoinKey,
    tls: Arc<NodeTls>,
    /// Peer addresses of the machines that have not requested to join yet.
    missing: watch::Sender<BTreeSet<String>>,
}

impl Bootstrap {
    /// Starts serving on the peer port, as the machine that will become `node`. On the first node,
    /// `others` are the peer addresses of the other machines.
    pub fn start(
        port: Listener,
        node: NodeId,
        secret: &JoinSecret,
        others: impl IntoIterator<Item = String>,
    ) -> anyhow::Result<Self> {
        // This CA is only for the bootstrap connections. The cluster gets its own CA.
        let ca = ClusterCa::create()?;
        let ids = (ClusterId::mint(&mut rng()), node);
        let (_, nobody) = watch::channel(Default::default());
        let tls = NodeTls::new(PeerTlsMode::Required, &ca, ids, nobody)?;
        let others: BTreeSet<String> = others.into_iter().collect();
        let is_first = !others.is_empty();
        let (missing, watched) = watch::channel(others);
        let service = BootstrapService {
            node,
            is_first,
            key: secret.key(),
            tls: Arc::clone(&tls),
            missing,
        };
        let routes = service.into_routes();
        let no_rules = AccessSource::fixed(Access::default());
        Ok(Self {
            server: port.between_nodes(tls).serve(routes, no_rules),
            missing: watched,
        })
    }

    /// Returns the peer addresses of the machines that have not requested to join yet.
    pub fn missing(&self) -> Vec<String> {
        self.missing.borrow().iter().cloned().collect()
    }

    /// Waits until all other machines have requested to join.
    pub async fn complete(&self) -> anyhow::Result<()> {
        let mut missing = self.missing.clone();
        let complete = missing.wait_for(BTreeSet::is_empty).await;
        complete.map(drop).context("the peer port is closed")
    }

    /// Stops the server and releases the port.
    pub async fn stop(self) {
        self.server.stop().await;
    }
}

impl BootstrapService {
    fn into_routes(self) -> Routes {
        let router = Routes::new(JoiningServer::new(self)).into_axum_router();
        Routes::from(router.layer(from_fn_with_state(Joins::default(), limit))).prepare()
    }
}

#[tonic::async_trait]
impl Joining for BootstrapService {
    async fn identify(
        &self,
        _: Request<IdentifyRequest>,
    ) -> Result<Response<IdentifyResponse>, Status> {
        let node_id = self.node.0;
        Ok(Response::new(IdentifyResponse { node_id }))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        if !self.is_first {
            return Err(Status::unavailable("this machine is waiting to join, too"));
        }
        let request = request.into_inner();
        if verify(&self.key, &self.tls, &request.proof).is_none() {
            return Err(Status::unauthenticated(
                "the first node has a different join secret",
            ));
        }
        self.missing
            .send_if_modified(|missing| missing.remove(&request.peer_address));
        let left: Vec<_> = self.missing.borrow().iter().cloned().collect();
        Err(Status::unavailable(if left.is_empty() {
            "the cluster is being initialized".to_owned()
        } else {
            format!(
                "the cluster is initialized once {} have started too",
                left.join(", ")
            )
        }))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use weir_listener::listen::PortSettings;

    use super::*;
    use crate::joining::client::{JoinError, join};

    #[tokio::test]
    async fn a_cluster_is_founded_when_all_have_come_with_the_secret() {
        let secret = JoinSecret::mint();
        let others = ["b:1", "c:1"].map(str::to_owned);
        let settings = PortSettings::peer(([127, 0, 0, 1], 0).into());
        let port = Listener::bind(settings).await.unwrap();
        let address = port.address().unwrap().to_string();
        let bootstrap = Bootstrap::start(port, NodeId(1), &secret, others).unwrap();
        let request_join = async |name: &str, secret: &JoinSecret| {
            let request = JoinRequest {
                peer_address: name.into(),
                ..JoinRequest::default()
            };
            join(&address, secret, request).await.err().unwrap()
        };
        let stranger = request_join("b:1", &JoinSecret::mint()).await;
        assert!(matches!(stranger, JoinError::Rejected(_)), "{stranger}");
        for name in ["b:1", "b:1", "d:1"] {
            let wait = request_join(name, &secret).await;
            assert!(matches!(wait, JoinError::Unavailable(_)), "{wait}");
            assert!(wait.to_string().contains("once c:1 have started"), "{wait}");
        }
        let soon = Duration::from_millis(50);
        let early = tokio::time::timeout(soon, bootstrap.complete()).await;
        assert!(early.is_err());
        request_join("c:1", &secret).await;
        bootstrap.complete().await.unwrap();
        bootstrap.stop().await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_stranger_cannot_keep_a_call_open() {
        let ca = ClusterCa::create().unwrap();
        let ids = (ClusterId(1), NodeId(1));
        let (_, nobody) = watch::channel(Default::default());
        let service = BootstrapService {
            node: ids.1,
            is_first: true,
            key: JoinSecret::mint().key(),
            tls: NodeTls::new(PeerTlsMode::Required, &ca, ids, nobody).unwrap(),
            missing: watch::Sender::default(),
        };
        let endless = futures::stream::pending::<std::io::Result<bytes::Bytes>>();
        let request = http::Request::post("/weir.cluster.v1.Joining/Join");
        let request = request.body(axum::body::Body::from_stream(endless));
        let response = tower::ServiceExt::oneshot(service.into_routes(), request.unwrap());
        let response = tokio::time::timeout(Duration::from_secs(60), response).await;
        assert_eq!(response.unwrap().unwrap().headers()["grpc-status"], "14");
    }
}
