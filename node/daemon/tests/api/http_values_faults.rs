//! Protects: whichever nodes fail, a key has either a complete value that was written to it or no
//! value, and never one from before the last write that got status 200.

use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Full;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tonic::transport::Endpoint;
use weir_auth::access::Access;
use weir_core::NodeId;
use weir_daemon::config::ApiConfig;
use weir_metadata::Settings;
use weir_replication::testing::{Faults, FaultyPeers, TestCluster};

use crate::{
    cluster::port_of,
    support::{sample, send, serve},
};

const NODES: u64 = 4;
const KEYS: u64 = 3;

/// Client ports of nodes that reach each other's stores in memory.
struct Cluster {
    ports: Vec<Endpoint>,
    peers: FaultyPeers,
}

impl Cluster {
    async fn start() -> Self {
        let nodes = TestCluster::new(NODES, Settings::default());
        let mut ports = Vec::new();
        for id in nodes.stores.keys() {
            let parts = port_of(&nodes, &nodes.node(*id), ApiConfig::default());
            ports.push(serve(parts, Access::default()).await.0);
        }
        let peers = nodes.peers;
        Self { ports, peers }
    }

    async fn ask(&self, node: u64, method: &str, key: u64, body: Bytes) -> Response<Bytes> {
        let request = Request::builder().method(method);
        let request = request.uri(format!("/kv/space/{key}"));
        let request = request.body(Full::new(body)).unwrap();
        send(&self.ports[node as usize], request).await
    }
}

/// The values that a key may have. `None` stands for a removed value.
#[derive(Default)]
struct Expected {
    written: Option<u64>,
    /// Writes that were not confirmed as successful. They may still have taken effect.
    in_doubt: Vec<Option<u64>>,
}

impl Expected {
    fn write(&mut self, status: u16, value: Option<u64>) {
        match status {
            200 => self.written = value,
            // A removal found no value.
            404 => {}
            202 | 503 => self.in_doubt.push(value),
            _ => panic!("{status}"),
        }
    }

    fn check(&self, body: &Bytes) {
        let fits = |value: &Option<u64>| value.is_some_and(|value| *body == bytes_of(value));
        assert!(
            fits(&self.written) || self.in_doubt.iter().any(fits),
            "{} bytes that nobody wrote last",
            body.len()
        );
    }
}

fn bytes_of(value: u64) -> Bytes {
    let length = [100, 70_000, 200_000, 5 << 20][value as usize % 4];
    sample(value, length)
}

fn faults(rng: &mut StdRng) -> Faults {
    let healthy = Faults::default();
    match rng.random_range(0..6) {
        0 | 1 => Faults {
            down: true,
            ..healthy
        },
        2 => Faults {
            loses_answers: true,
            ..healthy
        },
        3 => Faults {
            delay: Duration::from_millis(rng.random_range(1..20)),
            ..healthy
        },
        _ => healthy,
    }
}

async fn run(seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let cluster = Cluster::start().await;
    let mut keys: Vec<Expected> = (0..KEYS).map(|_| Expected::default()).collect();
    let mut hits = 0;
    for value in 0..60 {
        let victim = NodeId(rng.random_range(1..=NODES));
        cluster.peers.set(victim, faults(&mut rng));
        let node = rng.random_range(0..NODES);
        let key = rng.random_range(0..KEYS);
        let expected = &mut keys[key as usize];
        match rng.random_range(0..8) {
            0 => {
                let response = cluster.ask(node, "DELETE", key, Bytes::new()).await;
                expected.write(response.status().as_u16(), None);
            }
            1..4 => {
                let response = cluster.ask(node, "PUT", key, bytes_of(value)).await;
                expected.write(response.status().as_u16(), Some(value));
            }
            _ => {
                let response = cluster.ask(node, "GET", key, Bytes::new()).await;
                match response.status().as_u16() {
                    200 => expected.check(response.body()),
                    status => assert_eq!(status, 404, "seed {seed}"),
                }
                hits += u64::from(response.status() == 200);
            }
        }
    }
    assert!(hits > 3, "seed {seed}: {hits} hits say nothing");
    cluster.peers.heal();
    for (key, expected) in (0..).zip(&mut keys) {
        let last = 1_000 + key;
        let response = cluster.ask(0, "PUT", key, bytes_of(last)).await;
        assert_eq!(response.status(), 200, "seed {seed}");
        expected.write(200, Some(last));
        for node in 0..NODES {
            let response = cluster.ask(node, "GET", key, Bytes::new()).await;
            assert_eq!(response.status(), 200, "seed {seed}");
            expected.check(response.body());
        }
    }
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow"]
    async fn a_value_is_whole_and_the_last_or_a_miss() {
        for seed in 0..5 {
            run(seed).await;
        }
    }
}
