//! Tests over a real connection that Raft's service rejects invalid messages.

use std::{path::Path, sync::Arc};

use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::{
    Code,
    transport::{Server, server::TcpIncoming},
};
use weir_core::disk::{Disk, RealDisk};
use weir_metadata::{
    Response as Applied, Settings,
    consensus::Consensus,
    testing::{commands::set_refs, states::joining_member as member},
};
use weir_proto::cluster::raft_client::RaftClient;
use weir_replication::peer::dial::plain;

use super::*;
use crate::{
    LogStore, RaftConsensus, Setup, Standing, StateCache,
    ref_store::tests::{key, value},
    snapshot::SnapshotHeader,
    types::{CommittedLeaderId, LogId, SnapshotMeta, Vote},
};

const CLUSTER: ClusterId = ClusterId(1);
const ME: NodeId = NodeId(7);

#[tokio::test(flavor = "multi_thread")]
async fn a_message_for_another_node_and_a_torn_snapshot_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let raft_dir = dir.path().join("raft");
    std::fs::create_dir(&raft_dir).unwrap();
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::new(&raft_dir));
    let log = LogStore::open(Arc::clone(&disk), Default::default()).unwrap();
    let setup = Setup {
        cluster: CLUSTER,
        me: ME,
        config: Default::default(),
        location: Default::default(),
        standing: Standing::new(None),
        clock: Arc::new(|| 0),
        state_cache: StateCache::load(&*disk).unwrap(),
        removed_refs: Arc::new(|_| {}),
        disk,
        state_dir: dir.path().join("state"),
        dial: plain(),
        removal_notice: Default::default(),
    };
    let node = RaftConsensus::start(setup, log).await.unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let stop = CancellationToken::new();
    let server = Server::builder()
        .add_service(node.service())
        .serve_with_incoming_shutdown(TcpIncoming::from(listener), stop.clone().cancelled_owned());
    let server = tokio::spawn(server);
    node.init_cluster(Settings::default(), String::new(), member("one", "a"))
        .await
        .unwrap();
    let mut client = RaftClient::new(plain()(address).await.unwrap());

    // A snapshot from a leader of a later term, which would be accepted if it were intact.
    let last = LogId {
        leader_id: CommittedLeaderId { term: 90 },
        index: 9_000,
    };
    let later = StreamHeader {
        vote: Vote::new_committed(90, 8),
        meta: SnapshotMeta {
            last_log_id: Some(last),
            ..SnapshotMeta::default()
        },
    };
    let later = codec::encode(&later);
    for data in ["", "WEIRSNAP\u{1}\0\0\0", "nothing that anybody wrote"] {
        let sent = client
            .install_snapshot(snapshot(later.clone(), data.into()))
            .await;
        let status = sent.unwrap_err();
        assert_eq!(status.code(), Code::DataLoss, "{status}");
    }
    nothing_is_left(dir.path()).await;

    // An intact snapshot is rejected after the transfer, because its sender is not a voter.
    let stranger = StreamHeader {
        vote: Vote::new_committed(90, 8),
        meta: SnapshotMeta::default(),
    };
    let snapshots = node.handler().machine.snapshots().clone();
    let written = snapshots
        .write(&SnapshotHeader::default())
        .unwrap()
        .finish()
        .unwrap();
    let file = std::fs::read_dir(raft_dir.join("snapshots"))
        .unwrap()
        .next();
    let whole = std::fs::read(file.unwrap().unwrap().path()).unwrap();
    drop(written);
    let sent = snapshot(codec::encode(&stranger), whole);
    let status = client.install_snapshot(sent).await.unwrap_err();
    assert_eq!(status.code(), Code::Aborted, "{status}");
    nothing_is_left(dir.path()).await;

    // The message is well formed, but addressed to another node or cluster.
    for (cluster, to) in [(CLUSTER, NodeId(8)), (ClusterId(2), ME)] {
        let data = codec::encode(&Candidacy::from(VoteRequest::new(Vote::new(91, 8), None)));
        let mut request = Request::new(Message { data: data.into() });
        identity::stamp(&mut request, cluster, NodeId(8), to);
        let status = client.vote(request).await.unwrap_err();
        assert_eq!(status.code(), Code::FailedPrecondition, "{status}");
    }

    // The node still works, and none of these messages changed its term.
    let command = set_refs(vec![key(1)], value(1));
    let response = node.propose(command).await.unwrap();
    assert!(matches!(response, Applied::Done { .. }), "{response:?}");
    assert!(node.roles().term < 90);
    stop.cancel();
    node.shutdown().await;
    drop(client);
    server.await.unwrap().unwrap();
}

fn snapshot(head: Vec<u8>, data: Vec<u8>) -> Request<impl futures::Stream<Item = SnapshotChunk>> {
    let head = SnapshotChunk {
        head: head.into(),
        ..SnapshotChunk::default()
    };
    let data = SnapshotChunk {
        data: data.into(),
        ..SnapshotChunk::default()
    };
    let mut request = Request::new(futures::stream::iter([head, data]));
    identity::stamp(&mut request, CLUSTER, NodeId(8), ME);
    request
}

/// Waits until the files and databases of all rejected snapshots have been removed.
async fn nothing_is_left(dir: &Path) {
    let count = |directory: &str| std::fs::read_dir(dir.join(directory)).unwrap().count();
    let waiting = async {
        // Only the current database and its marker file should remain.
        while (count("raft/snapshots"), count("state")) != (0, 2) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let gone = timeout(Duration::from_secs(30), waiting).await;
    gone.expect("a snapshot that was not taken stays on disk");
}
