//! Protects: a join token admits only the nodes that it is meant for, and a man in the middle
//! learns nothing.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
};
use tokio_rustls::TlsAcceptor;
use tonic::service::Routes;
use weir_auth::{
    access::{Access, AccessSource},
    tls::{ClusterCa, NodeTls, PeerTlsMode},
};
use weir_core::{ClusterId, NodeId, clock::unix_now};
use weir_listener::listen::{Listener, PortSettings, RunningServer};
use weir_metadata::{Command, consensus::Consensus};
use weir_proto::cluster::JoinRequest;

use super::{
    Invitation, JoinSecret, JoiningService,
    client::{ANY_NODE, JoinError, Joined, join, shake_hands},
    token_name,
};
use crate::tests::Cluster;

struct Scene {
    cluster: Cluster,
    ca: ClusterCa,
    address: SocketAddr,
    /// The peer port of the machine that joins.
    new_node: TcpListener,
    _server: RunningServer,
}

fn node_tls(cluster: &Cluster, ca: &ClusterCa) -> Arc<NodeTls> {
    let ids = (ClusterId(1), NodeId(1));
    NodeTls::new(PeerTlsMode::Required, ca, ids, cluster.consensus.state()).unwrap()
}

impl Scene {
    async fn new() -> Self {
        let cluster = Cluster::of(1, 1, 1);
        let ca = ClusterCa::create().unwrap();
        let announce = Command::Announce {
            id: NodeId(1),
            peer_address: String::new(),
            client_address: String::new(),
            admin_address: String::new(),
            boot: 1,
            known_boots: Vec::new(),
        };
        cluster.consensus.propose(announce).await.unwrap();
        let tls = node_tls(&cluster, &ca);
        let service = JoiningService {
            admin: Arc::clone(&cluster.admin),
            tls: Arc::clone(&tls),
        };
        let settings = PortSettings::peer(([127, 0, 0, 1], 0).into());
        let listener = Listener::bind(settings).await.unwrap().between_nodes(tls);
        let address = listener.address().unwrap();
        let everybody = AccessSource::fixed(Access::default());
        let server = listener.serve(Routes::new(service.into_server()), everybody);
        Self {
            cluster,
            ca,
            address,
            new_node: TcpListener::bind("127.0.0.1:0").await.unwrap(),
            _server: server,
        }
    }

    async fn token(&self, uses: u32, valid: Duration) -> JoinSecret {
        let secret = JoinSecret::mint();
        let token = secret.token(uses, unix_now(), valid);
        let create = Command::CreateJoinToken {
            name: token_name(&token.key),
            token,
            now: unix_now() - 60,
        };
        self.cluster.consensus.propose(create).await.unwrap();
        secret
    }

    async fn join(&self, secret: &JoinSecret, id: u64) -> Result<Joined, String> {
        self.join_at(self.address, secret, id).await
    }

    async fn join_at(
        &self,
        address: SocketAddr,
        secret: &JoinSecret,
        id: u64,
    ) -> Result<Joined, String> {
        let request = JoinRequest {
            node_id: id,
            name: format!("new-{id}"),
            zone: "z".into(),
            host: "h".into(),
            peer_address: self.new_node.local_addr().unwrap().to_string(),
            weight: 1,
            ..JoinRequest::default()
        };
        match join(&address.to_string(), secret, request).await {
            Ok(joined) => Ok(joined),
            Err(JoinError::Rejected(why)) => Err(why),
            Err(other) => panic!("{other}"),
        }
    }
}

const HOUR: Duration = Duration::from_secs(3_600);

#[tokio::test]
async fn a_token_admits_as_many_machines_as_it_is_for() {
    let scene = Scene::new().await;
    let secret = scene.token(1, HOUR).await;
    let joined = scene.join(&secret, 20).await.unwrap();
    assert_eq!(joined.cluster, ClusterId(1));
    assert!(joined.ca == scene.ca);
    assert!(scene.cluster.state().members.contains_key(&NodeId(20)));
    scene
        .join(&secret, 20)
        .await
        .expect("the first response was lost");
    let second = scene.join(&secret, 21).await.err().unwrap();
    assert!(second.contains("was used already"), "{second}");

    let unknown = scene.join(&JoinSecret::mint(), 22).await.err().unwrap();
    assert!(unknown.contains("not known here"), "{unknown}");
    let expired = scene.token(1, Duration::ZERO).await;
    let expired = scene.join(&expired, 23).await.err().unwrap();
    assert!(expired.contains("has expired"), "{expired}");
    assert_eq!(scene.cluster.state().members.len(), 2);
}

#[tokio::test]
async fn a_token_for_ten_years_replaces_a_revoked_join_secret() {
    let scene = Scene::new().await;
    let members = &scene.cluster.admin.members;
    let ten_years = 3_650 * 86_400;
    let revoked = scene.token(1_000, Duration::from_secs(ten_years)).await;
    members.revoke_join_tokens().await.unwrap();
    let created = members.create_join_token(1_000, ten_years).await.unwrap();
    let secret = Invitation::parse(&created).unwrap().secret;
    let rejection = scene.join(&revoked, 20).await.err().unwrap();
    assert!(rejection.contains("was revoked"), "{rejection}");
    scene.join(&secret, 21).await.unwrap();
    let too_long = members.create_join_token(1, ten_years + 1).await;
    assert!(too_long.unwrap_err().message().contains("3650 days"));
}

#[tokio::test]
async fn a_node_whose_clock_is_ahead_neither_deletes_nor_rejects_valid_tokens() {
    let scene = Scene::new().await;
    scene.cluster.consensus.set_now(unix_now() - 86_400);
    let mut secrets = Vec::new();
    for _ in 0..2 {
        let created = scene
            .cluster
            .admin
            .members
            .create_join_token(1, 3_600)
            .await;
        secrets.push(Invitation::parse(&created.unwrap()).unwrap().secret);
    }
    let mut tokens = scene.cluster.state().join_tokens.clone().into_values();
    assert!(tokens.all(|token| token.expires_at < unix_now()));
    for (id, secret) in (20..).zip(&secrets) {
        scene.join(secret, id).await.unwrap();
    }
}

#[tokio::test]
async fn whoever_is_in_between_can_pass_no_proof_on() {
    let scene = Scene::new().await;
    let secret = scene.token(1, HOUR).await;
    // The man in the middle has a TLS connection to each side, and relays everything.
    let own = node_tls(&scene.cluster, &ClusterCa::create().unwrap());
    let between = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = between.local_addr().unwrap();
    let server = scene.address;
    let relay = tokio::spawn(async move {
        let (stream, _) = between.accept().await.unwrap();
        let mut client = TlsAcceptor::from(own.server())
            .accept(stream)
            .await
            .unwrap();
        let stream = TcpStream::connect(server).await.unwrap();
        let mut server = shake_hands(stream, ANY_NODE).await.unwrap();
        let _ = copy_bidirectional(&mut client, &mut server).await;
    });
    let rejected = scene.join_at(address, &secret, 20).await.err().unwrap();
    assert!(rejected.contains("not known here"), "{rejected}");
    relay.abort();
    assert_eq!(scene.cluster.state().members.len(), 1);
}
