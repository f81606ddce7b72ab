//! Protects: a gateway that has not applied a command neither loses an upload to a purge, nor
//! reports a chunked blob as missing.

use std::collections::BTreeMap;

use async_trait::async_trait;
use parking_lot::Mutex;
use tokio::sync::watch;
use weir_core::{
    ClusterId, Digest, Error, NodeId,
    blob::{BlobStore, ByteRange, Lease, ListRecord, collect, put_bytes},
    testing::sample,
};
use weir_state::{
    ClusterState, ClusterVersion, Command, Ref, RefKey, Response, apply, consensus::Roles,
};

use super::*;
use crate::{chunking::MAX_CHUNK_BYTES, gateway::tests::network::Network};

const BEFORE_CHUNKING: ClusterVersion = ClusterVersion(ClusterVersion::CHUNKING.0 - 1);

/// The state of a follower's connection to the leader.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Link {
    Slow,
    CutUnnoticed,
    Cut,
}

const LINKS: [Link; 3] = [Link::Slow, Link::CutUnnoticed, Link::Cut];

/// A follower that applies commands only when a read barrier makes it wait for them.
struct Follower {
    agreed: Mutex<ClusterState>,
    applied: watch::Sender<Arc<ClusterState>>,
    link: Link,
}

#[async_trait]
impl Consensus for Follower {
    async fn propose(&self, command: Command) -> Result<Response, Error> {
        Ok(apply(&mut self.agreed.lock(), &BTreeMap::new(), 1, command)?.response)
    }

    async fn barrier(&self) -> Result<(), Error> {
        if self.link != Link::Slow {
            return Err(Error::Internal("the link is cut".into()));
        }
        let agreed = self.agreed.lock().clone();
        self.applied.send_replace(Arc::new(agreed));
        Ok(())
    }

    fn applied_ref(&self, _: &RefKey) -> Result<Option<Ref>, Error> {
        Ok(None)
    }

    async fn applied_refs(
        &self,
        _: Option<&RefKey>,
        _: usize,
    ) -> Result<Vec<(RefKey, Ref)>, Error> {
        Ok(Vec::new())
    }

    fn state(&self) -> watch::Receiver<Arc<ClusterState>> {
        self.applied.subscribe()
    }

    fn roles(&self) -> Roles {
        Roles {
            leader: (self.link != Link::Cut).then_some(NodeId(2)),
            ..Roles::default()
        }
    }
}

/// Returns a gateway at `version` that has not applied the `missed` command.
async fn gateway(
    network: &Network,
    version: ClusterVersion,
    link: Link,
    missed: Option<Command>,
) -> Chunked {
    let state = ClusterState {
        cluster: Some(ClusterId(1)),
        version,
        ..ClusterState::clone(&network.state)
    };
    let follower = Arc::new(Follower {
        applied: watch::Sender::new(Arc::new(state.clone())),
        agreed: Mutex::new(state),
        link,
    });
    if let Some(command) = missed {
        let response = follower.propose(command).await;
        assert!(
            matches!(response, Ok(Response::Done { .. })),
            "{response:?}"
        );
    }
    let config = ChunkingConfig {
        above_bytes: Some(MAX_CHUNK_BYTES),
        ..ChunkingConfig::default()
    };
    Chunked::following(Arc::new(network.gateway(1).clone()), follower, config)
}

#[tokio::test]
async fn an_acknowledged_upload_survives_a_purge_that_its_gateway_has_not_heard_of() {
    let bytes = sample(1, 3 << 19);
    for link in LINKS {
        let network = Network::new(&["a", "b", "c"]);
        let missed = Some(Command::BeginChunkSearch);
        let lagging = gateway(&network, ClusterVersion::CHUNKING, link, missed).await;
        let blob = put_bytes(&lagging, bytes.clone()).await.unwrap();

        // The search ended before this upload, so it found no user of the chunks.
        let lists = lagging.stored_as(&[blob]).await.unwrap();
        for chunk in lists.values().flat_map(|list| list.chunks()) {
            network.held_by(*chunk, 3).await;
            for store in network.stores.values() {
                store.remove(*chunk);
            }
        }
        let read = lagging.get(blob, ByteRange::ALL).await.unwrap();
        assert!(collect(read).await.unwrap() == bytes, "{link:?}");
        assert!(!lists.is_empty());

        // Once the gateway knows of the purge or the outage, it stores no chunks in vain.
        let next = put_bytes(&lagging, sample(4, 3 << 19)).await.unwrap();
        let has_chunks = !lagging.stored_as(&[next]).await.unwrap().is_empty();
        assert_eq!(has_chunks, link == Link::CutUnnoticed);
    }
}

#[tokio::test]
async fn a_gateway_that_has_not_applied_the_finalization_finds_chunked_blobs() {
    let (network, version) = (Network::new(&["a", "b", "c"]), ClusterVersion::CHUNKING);
    let bytes = sample(2, 3 << 19);
    let current = gateway(&network, version, Link::Slow, None).await;
    let blob = put_bytes(&current, bytes.clone()).await.unwrap();
    assert!(network.holders(blob).is_empty());
    let both = [blob, Digest::of(&sample(3, 3 << 19))];

    for link in LINKS {
        let missed = || Some(Command::RaiseVersion { version });
        let lagging = async || gateway(&network, BEFORE_CHUNKING, link, missed()).await;
        let missing = lagging().await.find_missing(&both, Lease::SHORT).await;
        assert_eq!(missing.unwrap(), [1], "{link:?}");
        let copies = lagging().await.find_copies(&both, Lease::SHORT).await;
        assert_eq!(copies.unwrap().unseen, [1], "{link:?}");
        let size = lagging().await.size_of(blob.into()).await;
        assert_eq!(size.unwrap(), Some(blob.size), "{link:?}");
        let read = lagging().await.get(blob, ByteRange::ALL).await.unwrap();
        assert!(collect(read).await.unwrap() == bytes, "{link:?}");
        assert!(lagging().await.get_frames(blob).await.is_ok(), "{link:?}");
        assert!(
            lagging().await.get_batch(&[blob]).await[0].is_ok(),
            "{link:?}"
        );
    }

    // A cluster that is really not finalized is not asked for the record.
    assert!(!network.holders(ListRecord::key(blob)).is_empty());
    let old = gateway(&network, BEFORE_CHUNKING, Link::Slow, None).await;
    assert_eq!(old.find_missing(&both, Lease::SHORT).await.unwrap(), [0, 1]);
    assert_eq!(old.size_of(blob.into()).await.unwrap(), None);
}
