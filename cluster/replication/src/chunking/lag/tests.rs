//! Protects: a gateway that has not applied a command loses no upload to a purge.

use std::collections::BTreeMap;

use async_trait::async_trait;
use parking_lot::Mutex;
use tokio::sync::watch;
use weir_core::{
    ClusterId, Error, NodeId,
    blob::{BlobStore, ByteRange, collect, put_bytes},
    testing::sample,
};
use weir_metadata::{
    ClusterState, ClusterVersion, Command, Ref, RefKey, Response, apply, consensus::Roles,
};

use super::*;
use crate::{chunking::MAX_CHUNK_BYTES, gateway::tests::network::Network};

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

/// Returns a gateway that has not applied the `missed` command.
async fn gateway(network: &Network, link: Link, missed: Command) -> Chunked {
    let state = ClusterState {
        cluster: Some(ClusterId(1)),
        version: ClusterVersion::NEWEST,
        ..ClusterState::clone(&network.state)
    };
    let follower = Arc::new(Follower {
        applied: watch::Sender::new(Arc::new(state.clone())),
        agreed: Mutex::new(state),
        link,
    });
    let response = follower.propose(missed).await;
    assert!(
        matches!(response, Ok(Response::Done { .. })),
        "{response:?}"
    );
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
        let missed = Command::BeginChunkSearch;
        let lagging = gateway(&network, link, missed).await;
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
