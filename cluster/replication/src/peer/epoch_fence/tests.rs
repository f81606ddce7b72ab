//! Tests of the epoch fence, which run each store operation while a new epoch starts.

use weir_core::{
    blob::batch_outcome,
    testing::{MemoryStore, conformance, sample},
};
use weir_metadata::testing::states::{epoch_of, node, state_of};

use super::*;

/// A store that starts a new epoch during every write.
struct Overtaken {
    inner: MemoryStore,
    views: Arc<watch::Sender<Arc<View>>>,
    next: Arc<View>,
}

struct OvertakenUpload {
    inner: Box<dyn Upload>,
    views: Arc<watch::Sender<Arc<View>>>,
    next: Arc<View>,
}

#[async_trait]
impl BlobStore for Overtaken {
    async fn find_missing(&self, digests: &[Digest], lease: Lease) -> Result<Vec<u32>, Error> {
        self.views.send_replace(Arc::clone(&self.next));
        self.inner.find_missing(digests, lease).await
    }

    async fn size_of(&self, blob: BlobHash) -> Result<Option<u64>, Error> {
        self.inner.size_of(blob).await
    }

    async fn get(&self, digest: Digest, range: ByteRange) -> Result<BlobStream, Error> {
        self.inner.get(digest, range).await
    }

    async fn get_batch(&self, digests: &[Digest]) -> Vec<Result<Bytes, Error>> {
        self.inner.get_batch(digests).await
    }

    async fn put(&self, digest: Digest) -> Result<Put, Error> {
        Ok(match self.inner.put(digest).await? {
            Put::Present => {
                self.views.send_replace(Arc::clone(&self.next));
                Put::Present
            }
            Put::Upload(inner) => Put::Upload(Box::new(OvertakenUpload {
                inner,
                views: Arc::clone(&self.views),
                next: Arc::clone(&self.next),
            })),
        })
    }

    async fn put_batch(&self, blobs: Vec<Verified>) -> Vec<Result<(), Error>> {
        self.views.send_replace(Arc::clone(&self.next));
        self.inner.put_batch(blobs).await
    }
}

#[async_trait]
impl Upload for OvertakenUpload {
    async fn write(&mut self, buffer: Bytes) -> Result<(), Error> {
        self.inner.write(buffer).await
    }

    async fn commit(self: Box<Self>) -> Result<(), Error> {
        self.views.send_replace(self.next);
        self.inner.commit().await
    }
}

#[tokio::test]
async fn keeps_what_every_store_keeps() {
    let view = View::from_state(node(1), &state_of(&["a"], 3, 2), None);
    let (_views, view) = watch::channel(Arc::new(view));
    let store = Arc::new(MemoryStore::new());
    conformance::check(&EpochFenced::new(node(1), &store, &view, Epoch(1))).await;
}

/// Tries every operation that confirms a copy while a new epoch starts, both with and without this
/// node owning the blob in that epoch.
#[tokio::test]
async fn no_copy_counts_that_a_new_epoch_has_overtaken() {
    let first = state_of(&["a", "b"], 1, 1);
    let blob = Verified::of(sample(1, 100));
    let digest = blob.digest();
    for owner in [1, 2] {
        let view = |state: &_| Arc::new(View::from_state(node(1), state, None));
        let (views, seen) = watch::channel(view(&first));
        let store = Arc::new(Overtaken {
            inner: MemoryStore::new(),
            views: Arc::new(views),
            next: view(&epoch_of(&first, &[owner])),
        });
        let fenced = || {
            store.views.send_replace(view(&first));
            EpochFenced::new(node(1), &store, &seen, Epoch(1))
        };
        let Ok(Put::Upload(mut upload)) = fenced().put(digest).await else {
            panic!("nobody has stored it yet");
        };
        upload.write(blob.bytes().clone()).await.unwrap();
        let mut outcomes = vec![upload.commit().await];
        outcomes.push(fenced().put(digest).await.map(drop));
        let responses = fenced().put_batch(vec![blob.clone()]).await;
        outcomes.push(batch_outcome(responses).map(drop));
        let missing = fenced().find_missing(&[digest], Lease::SHORT).await;
        outcomes.push(missing.map(drop));
        for outcome in outcomes {
            let is_rejected = matches!(outcome, Err(Error::StaleEpoch { .. }));
            assert_eq!(is_rejected, owner == 2, "{outcome:?}");
            assert!(is_rejected || outcome.is_ok(), "{outcome:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_says_what_it_holds_from_the_askers_epoch_on() {
    let first = state_of(&["a", "b"], 1, 1);
    let view = |state: &_| Arc::new(View::from_state(node(1), state, None));
    let (views, seen) = watch::channel(view(&first));
    let store = Arc::new(MemoryStore::new());
    let fenced = |epoch| EpochFenced::new(node(1), &store, &seen, Epoch(epoch));
    let older = fenced(1);
    let newer = fenced(2);
    assert!(newer.summaries(None).await.is_err());
    assert!(newer.list(&[]).await.is_err());
    assert!(newer.idle(&[]).await.is_err());
    assert!(newer.check_offer(&[]).await.is_err());
    views.send_replace(view(&epoch_of(&first, &[1, 2])));
    newer.summaries(None).await.unwrap();
    newer.list(&[]).await.unwrap();
    newer.idle(&[]).await.unwrap();
    newer.check_offer(&[]).await.unwrap();
    // Missing and wanted blobs are only reported at the node's current epoch, because the next one
    // moves copies.
    for rejected in [
        older.idle(&[]).await.err(),
        older.check_offer(&[]).await.err(),
    ] {
        let is_stale = matches!(rejected, Some(Error::StaleEpoch { .. }));
        assert!(is_stale, "{rejected:?}");
    }
}

/// An epoch may begin during a write, and the node may have listed its blobs before the write ends.
#[test]
fn an_owner_confirms_a_blob_of_an_older_epoch_but_no_record() {
    let state = epoch_of(&state_of(&["a", "b", "c"], 3, 2), &[1, 2, 3]);
    let view = Arc::new(View::from_state(node(1), &state, None));
    let fence = Fence {
        node: node(1),
        view: watch::channel(view).1,
        epoch: Epoch(1),
    };
    let blob = Digest::of(b"blob");
    fence.check_copies(&[blob]).unwrap();
    let space = blob.space.results();
    let rejected = fence.check_copies(&[Digest { space, ..blob }]);
    assert!(matches!(rejected, Err(Error::StaleEpoch { .. })));
}
