//! Tests of the protocol between nodes, over real loopback connections.

mod cold_disks;
mod frames;
mod small_calls;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::StreamExt;
use tokio::{
    net::TcpListener,
    sync::{mpsc, watch},
    task::AbortHandle,
};
use weir_core::{
    ClusterId, Digest, Epoch, Error, NodeId,
    blob::{BlobStore, ByteRange, Lease, Put, Upload, Verified, collect, put_bytes},
    report::{Report, VolumeReport, VolumeState},
    testing::{MemoryStore, conformance, sample},
};
use weir_metadata::{
    ClusterState, ClusterVersion, EpochPlan, Member, MemberStatus, Share,
    action_records::ResultEvents, membership::CheckIn, placement::view::View,
    testing::states::epoch_of,
};

use crate::{
    gateway::Replicated,
    peer::{
        Foreground, Peers,
        client::GrpcPeers,
        dial::plain,
        server::{PeerParts, PeerService},
    },
};

const CLUSTER: ClusterId = ClusterId(0xfeed);

struct Node {
    store: MemoryStore,
    view: watch::Sender<Arc<View>>,
    replicated: Replicated,
    peers: GrpcPeers,
    server: AbortHandle,
    /// Counts the calls that the node has served.
    served: Foreground,
}

/// Starts nodes 1 to 3, each in its own zone.
async fn start() -> (BTreeMap<u64, Node>, watch::Sender<Arc<ClusterState>>) {
    let mut state = ClusterState {
        cluster: Some(CLUSTER),
        ..ClusterState::default()
    };
    let mut listeners = BTreeMap::new();
    let mut shares = BTreeMap::new();
    for id in 1..=3 {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let member = Member {
            name: format!("node-{id}"),
            zone: format!("zone-{id}"),
            host: String::new(),
            weight: 1,
            peer_address: listener.local_addr().unwrap().to_string(),
            client_address: String::new(),
            admin_address: String::new(),
            status: MemberStatus::Active,
            boot: 0,
        };
        let share = Share {
            zone: member.zone.clone(),
            host: String::new(),
            weight: 1,
        };
        shares.insert(NodeId(id), share);
        state.members.insert(NodeId(id), member);
        listeners.insert(id, listener);
    }
    state.epochs.push(EpochPlan {
        epoch: Epoch(1),
        replicas: 3,
        nodes: shares,
        handed_off: BTreeSet::new(),
    });
    let state = Arc::new(state);
    let (states, receiver) = watch::channel(Arc::clone(&state));
    let mut nodes = BTreeMap::new();
    for (id, listener) in listeners {
        let me = NodeId(id);
        let store = MemoryStore::new();
        let (view, views) = watch::channel(Arc::new(View::from_state(me, &state, None)));
        let report = Arc::new(move || Report {
            blobs: id,
            volume: VolumeReport::of(VolumeState::Refusing, "full"),
            unix_seconds: 1_800_000_000,
            ..Report::default()
        });
        let local = Arc::new(store.clone());
        let served = Foreground::default();
        let service = PeerService::new(PeerParts {
            cluster: CLUSTER,
            me,
            local: local.clone(),
            view: views.clone(),
            report,
            offered: mpsc::channel(16).0,
            check_in: Arc::new(|_, _| {
                Some(CheckIn::Welcome {
                    by_leader: false,
                    version: ClusterVersion(1),
                })
            }),
            scrub: Arc::new(|| {}),
            foreground: served.clone(),
            results: ResultEvents::default(),
        });
        let routes = tonic::service::Routes::new(service.into_server());
        let server = weir_net::testing::serve_routes(listener, routes);
        let server = tokio::spawn(server).abort_handle();
        let peers = GrpcPeers::new(me, receiver.clone(), plain());
        let replicated = Replicated::new(me, local, Arc::new(peers.clone()), views);
        let node = Node {
            store,
            view,
            replicated,
            peers,
            server,
            served,
        };
        nodes.insert(id, node);
    }
    (nodes, states)
}

async fn begin(peers: &GrpcPeers, to: u64, digest: Digest) -> Box<dyn Upload> {
    let store = peers.store(NodeId(to), Epoch(1));
    match store.put(digest).await.unwrap() {
        Put::Upload(upload) => upload,
        Put::Present => panic!("present though never stored"),
    }
}

#[tokio::test]
async fn a_node_that_is_not_meant_refuses() {
    let (nodes, states) = start().await;
    let peers = &nodes[&1].peers;
    let mut wrong = ClusterState::clone(&states.borrow());
    // Node 3 now listens at node 2's address.
    let moved = wrong.members[&NodeId(3)].peer_address.clone();
    wrong.members.get_mut(&NodeId(2)).unwrap().peer_address = moved;
    states.send_replace(Arc::new(wrong.clone()));
    let error = peers.report(NodeId(2)).await.unwrap_err();
    assert!(error.to_string().contains("this is node"), "{error}");
    wrong.cluster = Some(ClusterId(1));
    states.send_replace(Arc::new(wrong));
    let error = peers.report(NodeId(3)).await.unwrap_err();
    assert!(error.to_string().contains("this is cluster"), "{error}");
    let error = peers.report(NodeId(9)).await.unwrap_err();
    assert!(error.to_string().contains("not a member"), "{error}");
}

#[tokio::test]
async fn a_peer_that_is_gone_fails_fast_and_is_done_without() {
    let (nodes, states) = start().await;
    let peers = &nodes[&1].peers;
    peers.report(NodeId(2)).await.unwrap();
    nodes[&2].server.abort();
    // Accepted connections outlive their listener, so simulate a stopped node with an address that
    // has no listener.
    let unused = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut moved = ClusterState::clone(&states.borrow());
    let member = moved.members.get_mut(&NodeId(2)).unwrap();
    member.peer_address = unused.local_addr().unwrap().to_string();
    drop(unused);
    states.send_replace(Arc::new(moved.clone()));
    for _ in 0..3 {
        let error = peers.report(NodeId(2)).await.unwrap_err();
        assert!(matches!(error, Error::Unreachable { .. }), "{error}");
    }
    let bytes = sample(3, 3 << 20);
    let digest = put_bytes(&nodes[&1].replicated, bytes).await.unwrap();
    assert!(nodes[&3].store.digests().contains(&digest));
    // The backoff does not carry over to a new address, so the node is called immediately.
    let elsewhere = moved.members[&NodeId(3)].peer_address.clone();
    moved.members.get_mut(&NodeId(2)).unwrap().peer_address = elsewhere;
    states.send_replace(Arc::new(moved));
    let error = peers.report(NodeId(2)).await.unwrap_err();
    assert!(error.to_string().contains("this is node"), "{error}");
}

#[tokio::test]
async fn bytes_that_do_not_match_are_refused_by_the_owner() {
    let (nodes, _states) = start().await;
    let peers = &nodes[&1].peers;
    let digest = Digest::of(&sample(4, 3 << 20));
    let mut upload = begin(peers, 2, digest).await;
    upload.write(sample(5, 3 << 20)).await.unwrap();
    let error = upload.commit().await.unwrap_err();
    assert!(matches!(error, Error::Mismatch { .. }), "{error}");
    // Sending more bytes than the digest announced fails the upload.
    let mut upload = begin(peers, 2, digest).await;
    let rejected = async {
        loop {
            if let Err(error) = upload.write(sample(6, 1 << 20)).await {
                return error;
            }
        }
    };
    let rejected = tokio::time::timeout(Duration::from_secs(60), rejected).await;
    let error = rejected.expect("an endless upload is rejected");
    assert!(matches!(error, Error::Mismatch { .. }), "{error}");
    assert!(nodes[&2].store.digests().is_empty());
}

/// A client that stops reading, or an upload that waits for a permit, only blocks its own call and
/// not the others on the same connection.
#[tokio::test]
async fn calls_that_stand_still_stop_no_others() {
    let (nodes, _states) = start().await;
    let store = nodes[&1].peers.store(NodeId(2), Epoch(1));
    let large = sample(9, 8 << 20);
    let large = put_bytes(&nodes[&2].store, large).await.unwrap();
    let small = sample(10, 1 << 20);
    let small = put_bytes(&nodes[&2].store, small).await.unwrap();
    let mut unread = Vec::new();
    for _ in 0..8 {
        let mut stream = store.get(large, ByteRange::ALL).await.unwrap();
        assert!(stream.next().await.unwrap().is_ok());
        unread.push(stream);
    }
    for _ in 0..4 {
        let read = store.get_batch(&[small]).await;
        assert_eq!(read[0].as_ref().unwrap().len(), 1 << 20);
    }
}

mod slow {
    use super::*;

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_store_behind_the_wire_keeps_what_every_store_keeps() {
        let (nodes, _states) = start().await;
        conformance::check(&*nodes[&1].peers.store(NodeId(2), Epoch(1))).await;
        assert!(!nodes[&2].store.digests().is_empty());
        assert!(nodes[&1].store.digests().is_empty());
        let report = nodes[&1].peers.report(NodeId(3)).await.unwrap();
        assert_eq!(
            (report.blobs, report.volume.state()),
            (3, VolumeState::Refusing)
        );
        assert_eq!(
            (&*report.volume.why, report.unix_seconds),
            ("full", 1_800_000_000)
        );
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn the_cluster_keeps_what_every_store_keeps() {
        let (nodes, _states) = start().await;
        conformance::check(&nodes[&1].replicated).await;
        let bytes = sample(1, 5 << 20);
        let digest = put_bytes(&nodes[&2].replicated, bytes.clone())
            .await
            .unwrap();
        let stream = nodes[&3]
            .replicated
            .get(digest, ByteRange::ALL)
            .await
            .unwrap();
        assert!(collect(stream).await.unwrap() == bytes);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_miss_under_an_old_epoch_names_the_new_one() {
        let (nodes, states) = start().await;
        let held = put_bytes(&nodes[&2].store, sample(7, 100));
        let held = held.await.unwrap();
        let absent = Digest::of(b"never stored");
        let newer = epoch_of(&states.borrow(), &[1, 3]);
        let view = View::from_state(NodeId(2), &newer, None);
        nodes[&2].view.send_replace(Arc::new(view));
        for epoch in [1, 2].map(Epoch) {
            let store = nodes[&1].peers.store(NodeId(2), epoch);
            let mut plain = store.get_batch(&[absent, held]).await;
            let mut frames = store.get_frames_batch(&[absent, held]).await;
            assert!(plain[1].is_ok() && frames[1].is_ok());
            let size = store.size_of(absent.into()).await;
            let errors = [
                store.get(absent, ByteRange::ALL).await.err(),
                store.get_frames(absent).await.err(),
                plain.remove(0).err(),
                frames.remove(0).err(),
                size.and_then(|size| size.ok_or(Error::NotFound(absent)))
                    .err(),
            ];
            let expected = match epoch {
                Epoch(1) => Error::StaleEpoch {
                    theirs: epoch,
                    ours: Epoch(2),
                },
                _ => Error::NotFound(absent),
            };
            for error in errors {
                assert_eq!(error.unwrap().to_string(), expected.to_string());
            }
        }
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn epochs_are_checked_at_the_start_and_at_the_commit() {
        let (nodes, states) = start().await;
        let peers = &nodes[&1].peers;
        let blob = Verified::of(sample(7, 100));
        let digest = blob.digest();
        let mut leaving = begin(peers, 2, digest).await;
        leaving.write(blob.bytes().clone()).await.unwrap();
        let mut staying = begin(peers, 3, digest).await;
        staying.write(blob.bytes().clone()).await.unwrap();
        // Start a new epoch in which node 2 owns nothing.
        let mut newer = ClusterState::clone(&states.borrow());
        let mut plan = newer.epochs[0].clone();
        plan.epoch = Epoch(2);
        plan.nodes.remove(&NodeId(2));
        newer.epochs.push(plan);
        let newer = Arc::new(newer);
        for id in 2..=3 {
            let view = View::from_state(NodeId(id), &newer, None);
            nodes[&id].view.send_replace(Arc::new(view));
        }
        let error = leaving.commit().await.unwrap_err();
        assert!(matches!(error, Error::StaleEpoch { .. }), "{error}");
        assert!(nodes[&2].store.digests().is_empty());
        staying.commit().await.unwrap();
        let blobs = vec![blob];
        let old = peers.store(NodeId(2), Epoch(1));
        let errors = [
            old.put(digest).await.err(),
            old.put_batch(blobs.clone()).await.remove(0).err(),
            old.find_missing(&[digest], Lease::SHORT).await.err(),
        ];
        for error in errors {
            assert!(matches!(error, Some(Error::StaleEpoch { .. })), "{error:?}");
        }
        // A request under an epoch that the node has not seen yet is served after a short wait.
        let stored = peers.store(NodeId(3), Epoch(3)).put_batch(blobs).await;
        assert!(stored[0].is_ok());
        // Missing blobs are only reported at the node's current epoch.
        let queried = [digest, Digest::of(b"absent"), Digest::EMPTY];
        for epoch in [1, 3] {
            let reported = peers.idle(NodeId(3), Epoch(epoch), &queried).await;
            assert!(reported.is_err(), "at epoch {epoch}: {reported:?}");
        }
        let reported = peers.idle(NodeId(3), Epoch(2), &queried).await;
        assert_eq!(reported.unwrap(), [Some(0), None, Some(0)]);
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn a_peer_that_takes_connections_and_says_nothing_is_unreachable() {
        let (nodes, states) = start().await;
        let mute = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut moved = ClusterState::clone(&states.borrow());
        let member = moved.members.get_mut(&NodeId(2)).unwrap();
        member.peer_address = mute.local_addr().unwrap().to_string();
        states.send_replace(Arc::new(moved));
        let error = nodes[&1].peers.report(NodeId(2)).await.unwrap_err();
        assert!(matches!(error, Error::Unreachable { .. }), "{error}");
        let blob = Verified::of(sample(8, 1000));
        let digest = blob.digest();
        let stored = nodes[&1].replicated.put_batch(vec![blob]).await;
        assert!(stored[0].is_ok(), "{stored:?}");
        let missing = nodes[&1]
            .replicated
            .find_missing(&[digest], Lease::SHORT)
            .await;
        assert!(missing.unwrap().is_empty());
    }
}
