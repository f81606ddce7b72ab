//! Composition of the peer port: its services, and the check that only nodes call them.

use std::sync::Arc;

use axum::{
    extract::{Request, State},
    middleware::{self, Next},
    response::Response,
};
use tokio::sync::watch;
use tonic::{Status, service::Routes};
use weir_admin::joining::limit::{Joins, limit};
use weir_auth::{access::Identity, tls::NodeTls};
use weir_core::NodeId;
use weir_listener::listen::caller::Connection;
use weir_metadata::ClusterState;
use weir_replication::peer::identity::{self, CLUSTER_KEY, FROM_KEY};

use crate::{config::Config, data_dir::DataDir};

/// Path prefix of the only service that machines may call before they are nodes.
const JOINING: &str = "/weir.cluster.v1.Joining/";

/// Path prefix of the ACME service, whose responses contain private keys.
const ACME: &str = "/weir.cluster.v1.Acme/";

/// Creates the TLS state for the connections between nodes.
pub(crate) fn tls(
    config: &Config,
    data: &DataDir,
    state: watch::Receiver<Arc<ClusterState>>,
) -> anyhow::Result<Arc<NodeTls>> {
    let identity = data.identity();
    let ids = (identity.cluster, identity.node);
    NodeTls::succeeding(config.tls.peer, &data.ca()?, ids, &identity.former, state)
}

/// Restricts `services` to cluster nodes, and checks that each caller's stated ID matches its
/// certificate.
pub(crate) fn for_nodes(services: Routes) -> Routes {
    let router = services.into_axum_router();
    let joins = Joins::default();
    Routes::from(router.layer(middleware::from_fn_with_state(joins, check_node))).prepare()
}

/// Rejects calls from members of the former clusters from which this one was recovered, with a
/// notice that makes them stop.
pub(super) fn with_notice_of_recovery(own: &crate::data_dir::Identity, services: Routes) -> Routes {
    if own.former.is_empty() {
        return services;
    }
    let former: Vec<String> = own.former.iter().map(ToString::to_string).collect();
    let cluster = own.cluster;
    let notice = move |request: Request, next: Next| {
        let named = request.headers().get(CLUSTER_KEY);
        let is_former = named.is_some_and(|named| former.iter().any(|id| named == id));
        async move {
            if is_former {
                identity::recovered_as(cluster).into_http()
            } else {
                next.run(request).await
            }
        }
    };
    let router = services.into_axum_router();
    Routes::from(router.layer(middleware::from_fn(notice))).prepare()
}

/// Records the cluster IDs of calls that arrive without TLS, to detect callers from other clusters.
/// For TLS calls the handshake records them.
pub(super) fn with_claims(tls: &NodeTls, services: Routes) -> Routes {
    if !tls.accepts_plain() {
        return services;
    }
    let claims = tls.claims();
    let record = move |request: Request| {
        if let Some(Ok(cluster)) = request
            .headers()
            .get(CLUSTER_KEY)
            .map(|value| value.to_str())
        {
            claims.record(cluster);
        }
        std::future::ready(request)
    };
    let router = services.into_axum_router();
    Routes::from(router.layer(middleware::map_request(record))).prepare()
}

async fn check_node(joins: State<Joins>, request: Request, next: Next) -> Response {
    match authorize(&request) {
        Ok(()) if request.uri().path().starts_with(JOINING) => limit(joins, request, next).await,
        Ok(()) => next.run(request).await,
        Err(rejection) => rejection.into_http(),
    }
}

fn authorize(request: &Request) -> Result<(), Status> {
    let connection = request.extensions().get::<Connection>();
    let identity = connection.map(|connection| &connection.identity);
    let joins = request.uri().path().starts_with(JOINING);
    match identity {
        Some(Identity::Node(node)) => {
            let from = request.headers().get(FROM_KEY);
            let from = from.and_then(|from| from.to_str().ok()?.parse().ok());
            if joins || from.map(NodeId) == Some(*node) {
                return Ok(());
            }
            Err(Status::permission_denied(format!(
                "the caller's node ID does not match its certificate, which belongs to node {node}"
            )))
        }
        // Plain-text calls, which arrive only if `tls.peer` allows them.
        Some(Identity::Anonymous) if joins => {
            Err(Status::unauthenticated("a node can join only over TLS"))
        }
        Some(Identity::Anonymous) if !request.uri().path().starts_with(ACME) => Ok(()),
        _ if joins => Ok(()),
        _ => Err(Status::unauthenticated(
            "this port is only for cluster nodes with their certificates; clients use another \
             port (listen.client)",
        )),
    }
}

#[cfg(test)]
mod tests {
    use std::{net::SocketAddr, sync::Arc};

    use rustls::{
        ClientConfig, RootCertStore,
        pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
    };
    use tokio::sync::watch;
    use tonic::{Code, Request};
    use weir_auth::{
        access::{Access, AccessSource},
        tls::{
            ClusterCa, NodeTls, PeerTlsMode,
            authority::{Authority, Issued, Purpose},
            cluster_ca::testing::phases,
        },
    };
    use weir_core::ClusterId;
    use weir_listener::listen::{Listener, PortSettings, RunningServer};
    use weir_metadata::ClusterState;
    use weir_proto::cluster::{
        AcmeState, JoinRequest, ReportRequest, acme_client::AcmeClient,
        joining_client::JoiningClient, peer_client::PeerClient,
    };
    use weir_replication::peer::{
        dial::{self, Dial, Dialer},
        identity::stamp,
    };

    use super::*;

    const CLUSTER: ClusterId = ClusterId(7);
    /// The call was admitted. The test server has no services, so it responds with UNIMPLEMENTED.
    const ADMITTED: Option<Code> = Some(Code::Unimplemented);
    /// The connection was rejected during the handshake.
    const NO_CONNECTION: Option<Code> = None;

    fn node(mode: PeerTlsMode, ca: &ClusterCa, id: u64) -> Arc<NodeTls> {
        let (_, state) = watch::channel(Arc::new(ClusterState::default()));
        NodeTls::new(mode, ca, (CLUSTER, NodeId(id)), state).unwrap()
    }

    async fn serve(tls: Arc<NodeTls>) -> (SocketAddr, RunningServer) {
        let settings = PortSettings::peer(([127, 0, 0, 1], 0).into());
        let listener = Listener::bind(settings).await.unwrap().between_nodes(tls);
        let address = listener.address().unwrap();
        let no_rules = AccessSource::fixed(Access::default());
        let services = for_nodes(Routes::default());
        (address, listener.serve(services, no_rules))
    }

    /// Returns the status codes of two calls: a peer call made as node `from`, and a join call.
    async fn call_port(address: SocketAddr, dial: &Dial, from: u64) -> [Option<Code>; 2] {
        let Ok(channel) = dial(address.to_string()).await else {
            return [NO_CONNECTION; 2];
        };
        call_on_channel(channel, from).await
    }

    async fn call_on_channel(channel: dial::Channel, from: u64) -> [Option<Code>; 2] {
        let mut request = Request::new(ReportRequest {});
        stamp(&mut request, CLUSTER, NodeId(from), NodeId(1));
        let report = PeerClient::new(channel.clone()).report(request).await;
        let join = JoiningClient::new(channel)
            .join(JoinRequest::default())
            .await;
        // A client learns that its certificate is rejected when it reads.
        let code = |status: Status| match status.code() {
            Code::Unavailable | Code::Unknown | Code::Internal | Code::Cancelled => NO_CONNECTION,
            code => Some(code),
        };
        [code(report.unwrap_err()), code(join.unwrap_err())]
    }

    /// Returns a client that trusts the cluster CA, and presents the certificate `own` if there is
    /// one.
    fn client(ca: &ClusterCa, own: Option<Issued>) -> Dial {
        let mut roots = RootCertStore::empty();
        let root = CertificateDer::from_pem_slice(ca.pem().as_bytes());
        roots.add(root.unwrap()).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config =
            ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let config = config.unwrap().with_root_certificates(roots);
        let config = Arc::new(match own {
            Some(own) => {
                let chain =
                    vec![CertificateDer::from_pem_slice(own.certificate.as_bytes()).unwrap()];
                let key = PrivateKeyDer::from_pem_slice(own.key.as_bytes()).unwrap();
                config.with_client_auth_cert(chain, key).unwrap()
            }
            None => config.with_no_client_auth(),
        });
        let name = ServerName::try_from(format!("{CLUSTER}.weir")).unwrap();
        let dialer = Dialer {
            tls: Some(Arc::new(move || (config.clone(), name.clone()))),
            ..Dialer::default()
        };
        dialer.into_dial()
    }

    #[tokio::test]
    async fn nodes_alone_are_let_in_each_in_its_own_name() {
        use PeerTlsMode::{Off, Preferred, Required};
        let [ca, other] = [(); 2].map(|()| ClusterCa::create().unwrap());
        let dir = tempfile::tempdir().unwrap();
        let clients = Authority::open(dir.path()).unwrap();
        let issued = clients.issue(Purpose::Client, &["ci".to_owned()], 9);
        let own = issued.unwrap();

        let denied = Some(Code::PermissionDenied);
        let unknown = Some(Code::Unauthenticated);
        let second = node(Required, &ca, 2).dial();
        let stranger = node(Required, &other, 2).dial();
        let plain = node(Off, &ca, 2).dial();
        let nobody = client(&ca, None);
        let client = client(&ca, Some(own));
        let cases = [
            ("a node", &second, 2, [ADMITTED, ADMITTED]),
            ("a node as another", &second, 3, [denied, ADMITTED]),
            (
                "a node of another cluster",
                &stranger,
                2,
                [NO_CONNECTION; 2],
            ),
            ("a client", &client, 2, [NO_CONNECTION; 2]),
            ("no certificate", &nobody, 2, [unknown, ADMITTED]),
        ];
        for mode in [Required, Preferred, Off] {
            let (address, _server) = serve(node(mode, &ca, 1)).await;
            for (who, dial, from, expected) in &cases {
                let responses = call_port(address, dial, *from).await;
                assert_eq!(responses, *expected, "{who}, {mode:?}");
            }
            let expected = match mode {
                // The response says that this port requires TLS.
                Required => [denied; 2],
                Preferred | Off => [ADMITTED, unknown],
            };
            assert_eq!(
                call_port(address, &plain, 2).await,
                expected,
                "plain, {mode:?}"
            );
        }
    }

    #[tokio::test]
    async fn after_a_rotation_the_old_ca_opens_and_keeps_no_connection() {
        let [old, new] = [(); 2].map(|()| ClusterCa::create().unwrap());
        let [server, member, former] = [1, 2, 3].map(|id| node(PeerTlsMode::Required, &old, id));
        let (address, _server) = serve(Arc::clone(&server)).await;
        let [trusting, using, dropped] = phases(&old, &new);
        // The client accepts both CAs, so any rejection comes from the server.
        former.install(trusting.clone()).unwrap();
        let connect = async |tls: &NodeTls| tls.dial()(address.to_string()).await.unwrap();
        let of_member = connect(&member).await;
        let of_former = connect(&former).await;
        let (former_address, _former) = serve(Arc::clone(&former)).await;
        let to_former = member.dial()(former_address.to_string()).await.unwrap();
        assert_eq!(call_on_channel(to_former.clone(), 2).await, [ADMITTED; 2]);

        for phase in [trusting, using, dropped] {
            assert_eq!(call_on_channel(of_former.clone(), 3).await, [ADMITTED; 2]);
            for tls in [&server, &member] {
                tls.install(phase.clone()).unwrap();
                assert_eq!(call_on_channel(of_member.clone(), 2).await, [ADMITTED; 2]);
            }
        }
        // The second call reconnects, and offers the session of the first connection.
        assert_eq!(call_on_channel(of_former, 3).await, [NO_CONNECTION; 2]);
        assert_eq!(
            call_port(address, &former.dial(), 3).await,
            [NO_CONNECTION; 2]
        );
        assert_eq!(call_on_channel(to_former, 2).await, [NO_CONNECTION; 2]);
    }

    #[tokio::test]
    async fn private_keys_are_not_served_in_plain_text() {
        let ca = ClusterCa::create().unwrap();
        let (address, _server) = serve(node(PeerTlsMode::Off, &ca, 1)).await;
        let caller = node(PeerTlsMode::Off, &ca, 2);
        for (dial, expected) in [
            (caller.dial(), Code::Unauthenticated),
            (caller.dial_only(NodeId(1)), Code::Unimplemented),
        ] {
            let mut client = AcmeClient::new(dial(address.to_string()).await.unwrap());
            let mut request = Request::new(AcmeState::default());
            stamp(&mut request, CLUSTER, NodeId(2), NodeId(1));
            assert_eq!(client.exchange(request).await.unwrap_err().code(), expected);
        }
    }

    #[tokio::test]
    async fn a_connection_for_secrets_reaches_one_node_and_uses_tls_in_every_mode() {
        let ca = ClusterCa::create().unwrap();
        let (address, _server) = serve(node(PeerTlsMode::Required, &ca, 1)).await;
        let caller = node(PeerTlsMode::Off, &ca, 2);
        for (target, expected) in [(1, ADMITTED), (3, NO_CONNECTION)] {
            let dial = caller.dial_only(NodeId(target));
            assert_eq!(call_port(address, &dial, 2).await, [expected; 2]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn strangers_cannot_keep_calls_to_join_open_without_limit() {
        let path = format!("{JOINING}Join");
        let endless = axum::routing::post(std::future::pending::<()>);
        let routes = for_nodes(axum::Router::new().route(&path, endless).into());
        let begun = tokio::time::Instant::now();
        let calls = (0..200).map(async |_| {
            let request = http::Request::post(&path).body(tonic::body::Body::empty());
            let response = tower::ServiceExt::oneshot(routes.clone(), request.unwrap());
            let minute = std::time::Duration::from_secs(60);
            let response = tokio::time::timeout(minute, response).await;
            assert_eq!(response.unwrap().unwrap().headers()["grpc-status"], "14");
            begun.elapsed()
        });
        let waits = futures::future::join_all(calls).await;
        let held = waits.iter().filter(|wait| !wait.is_zero()).count();
        assert!((1..100).contains(&held), "{held}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_removed_node_is_cut_off_within_ten_seconds() {
        let ca = ClusterCa::create().unwrap();
        let (state, watched) = watch::channel(Arc::new(ClusterState::default()));
        let ids = (CLUSTER, NodeId(1));
        let tls = NodeTls::new(PeerTlsMode::Required, &ca, ids, watched).unwrap();
        let soon = std::time::Duration::from_secs(10);
        let [second, third] = [2, 3].map(|id| tls.watch(NodeId(id), &tls.certificates()[0]));
        state.send_modify(|state| {
            Arc::make_mut(state).removed.insert(NodeId(2));
        });
        tokio::time::timeout(soon, second).await.unwrap();
        assert!(tokio::time::timeout(soon, third).await.is_err());
    }
}
