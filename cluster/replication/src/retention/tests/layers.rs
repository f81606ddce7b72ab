//! Tests that a layer above `Replicated` decides what retention marks, reads and counts as lost
//! (guarantee P7).

use std::collections::HashMap;

use async_trait::async_trait;
use parking_lot::Mutex;
use weir_core::{
    BlobHash, Error,
    blob::{
        BlobStore, BlobStream, ByteRange, ChunkList, CopyStatus, Lease, MarkOutcome, Presence, Put,
        Verified,
    },
};
use weir_metadata::ContentHash;

use super::*;

const KEEP_ALL: &str = "[[rule]]\nname = 'all'\nkeep = 'forever'";

/// Blobs that no node holds under their own digest.
#[derive(Default)]
struct Layout {
    /// Blobs that are stored as other blobs.
    split: HashMap<Digest, Vec<Digest>>,
    /// Blobs that are stored outside the cluster.
    archived: HashMap<Digest, Bytes>,
    fails_to_mark: bool,
}

struct Layer {
    inner: Replicated,
    layout: Arc<Mutex<Layout>>,
}

impl Layer {
    /// Returns the blobs that the nodes store to represent `blob`.
    fn stored_as(&self, blob: Digest) -> Vec<Digest> {
        let layout = self.layout.lock();
        match layout.split.get(&blob) {
            Some(parts) => parts.clone(),
            None if layout.archived.contains_key(&blob) => Vec::new(),
            None => vec![blob],
        }
    }

    fn all_stored_as(&self, blobs: &[Digest]) -> Vec<Digest> {
        blobs
            .iter()
            .flat_map(|digest| self.stored_as(*digest))
            .collect()
    }

    /// Returns the blobs that have a part in `missing`.
    fn incomplete(&self, mut blobs: Vec<Digest>, missing: &[Digest]) -> Vec<Digest> {
        blobs.retain(|blob| {
            self.stored_as(*blob)
                .iter()
                .any(|part| missing.contains(part))
        });
        blobs
    }
}

#[async_trait]
impl ClusterBlobs for Layer {
    async fn mark(&self, blobs: &[Digest], pass: u32) -> Result<MarkOutcome, Error> {
        if self.layout.lock().fails_to_mark {
            return Err(Error::Internal("the list of parts is unreadable".into()));
        }
        let mut outcome = self.inner.mark(&self.all_stored_as(blobs), pass).await?;
        outcome.absent = self.incomplete(blobs.to_vec(), &outcome.absent);
        Ok(outcome)
    }

    async fn presence(&self, blobs: BTreeSet<Digest>) -> Presence {
        let blobs = Vec::from_iter(blobs);
        let parts = BTreeSet::from_iter(self.all_stored_as(&blobs));
        let mut presence = self.inner.presence(parts).await;
        let lost = Vec::from_iter(presence.lost);
        presence.lost = BTreeSet::from_iter(self.incomplete(blobs, &lost));
        let layout = self.layout.lock();
        let archived = layout.archived.keys().map(|blob| (*blob, 0));
        presence.idle.extend(archived);
        presence
    }

    async fn locate(&self, blob: Digest) -> Vec<CopyStatus> {
        let mut copies = Vec::new();
        for part in self.stored_as(blob) {
            copies.extend(self.inner.locate(part).await);
        }
        copies
    }

    async fn stored_as(&self, _: &[Digest]) -> Result<HashMap<Digest, Arc<ChunkList>>, Error> {
        Ok(HashMap::new())
    }

    async fn peek(&self, blob: Digest) -> Result<BlobStream, Error> {
        let bytes = self.peek_whole(blob).await?;
        Ok(Box::pin(futures::stream::iter([Ok(bytes)])))
    }

    async fn peek_whole(&self, blob: Digest) -> Result<Bytes, Error> {
        let archived = self.layout.lock().archived.get(&blob).cloned();
        match archived {
            Some(bytes) => Ok(bytes),
            None => self.inner.peek_whole(blob).await,
        }
    }

    async fn peek_batch(&self, blobs: &[Digest]) -> HashMap<Digest, Bytes> {
        self.inner.peek_batch(blobs).await
    }
}

/// Retention must not call these methods, because each would count as a use of a blob.
#[async_trait]
impl BlobStore for Layer {
    async fn find_missing(&self, _: &[Digest], _: Lease) -> Result<Vec<u32>, Error> {
        unreachable!("retention renews no lease")
    }

    async fn size_of(&self, _: BlobHash) -> Result<Option<u64>, Error> {
        unreachable!("retention knows all sizes")
    }

    async fn get(&self, _: Digest, _: ByteRange) -> Result<BlobStream, Error> {
        unreachable!("retention only peeks")
    }

    async fn get_batch(&self, _: &[Digest]) -> Vec<Result<Bytes, Error>> {
        unreachable!("retention only peeks")
    }

    async fn put(&self, _: Digest) -> Result<Put, Error> {
        unreachable!("retention stores nothing")
    }

    async fn put_batch(&self, _: Vec<Verified>) -> Vec<Result<(), Error>> {
        unreachable!("retention stores nothing")
    }
}

fn layered_cluster() -> (Cluster, Arc<Mutex<Layout>>) {
    let layout = Arc::<Mutex<Layout>>::default();
    let cluster = Cluster::with_layer(4, |node| {
        let inner = node.replicated;
        let layout = Arc::clone(&layout);
        Arc::new(Layer { inner, layout })
    });
    (cluster, layout)
}

/// Stores a blob as two parts, and returns the digests of the blob and of its parts.
async fn store_split(cluster: &Cluster, layout: &Mutex<Layout>) -> (Digest, [Digest; 2]) {
    let parts = [cluster.blob(1).await, cluster.blob(2).await];
    let whole = Digest::of(&[sample(1, 100), sample(2, 100)].concat());
    layout.lock().split.insert(whole, parts.to_vec());
    (whole, parts)
}

/// Moves a blob from the nodes to the archive.
async fn archive(cluster: &Cluster, layout: &Mutex<Layout>, blob: Digest) {
    let bytes = cluster.blobs.peek_whole(blob).await.unwrap();
    layout.lock().archived.insert(blob, bytes);
    cluster.evict(blob);
}

#[tokio::test(start_paused = true)]
async fn a_pass_marks_the_parts_of_a_split_blob_and_its_ref_is_lost_with_one() {
    let (cluster, layout) = layered_cluster();
    let (whole, parts) = store_split(&cluster, &layout).await;
    cluster.push("split", whole, None).await;
    cluster.settle_rules(KEEP_ALL).await;
    cluster.sweep().await;
    assert_eq!(cluster.refs().await, ["split"]);
    assert_eq!(parts.map(|part| cluster.passes(part)), [[1; 3]; 2]);

    cluster.evict(parts[1]);
    cluster.sweep().await;
    assert!(cluster.refs().await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn archived_blobs_are_not_lost_and_an_archived_manifest_is_followed() {
    let (cluster, layout) = layered_cluster();
    let artifact = cluster.artifact(10).await;
    archive(&cluster, &layout, artifact.files).await;
    archive(&cluster, &layout, artifact.manifest).await;
    let revision = cluster
        .push("archived", artifact.files, Some(artifact.manifest))
        .await;
    cluster.settle_rules(KEEP_ALL).await;
    let suspect = Suspect {
        key: key("archived"),
        revision,
        blobs: vec![artifact.files],
    };
    cluster.retention.suspects().send(suspect).await.unwrap();
    cluster.sweep().await;
    assert_eq!(cluster.refs().await, ["archived"]);
    assert_eq!(cluster.passes(artifact.build_tree), [1; 3]);

    layout.lock().archived.remove(&artifact.files);
    cluster.sweep().await;
    assert!(cluster.refs().await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_pass_does_not_end_while_a_layer_fails_to_mark() {
    let (cluster, layout) = layered_cluster();
    let (whole, _) = store_split(&cluster, &layout).await;
    cluster.push("split", whole, None).await;
    layout.lock().fails_to_mark = true;
    cluster.settle_rules(KEEP_ALL).await;
    cluster.sweep().await;
    assert_eq!(cluster.state().retention.pass, 0);

    layout.lock().fails_to_mark = false;
    cluster.sweep().await;
    assert_eq!(cluster.state().retention.pass, 1);
}

#[tokio::test(start_paused = true)]
async fn pins_purges_and_exports_go_through_the_layer() {
    let (cluster, layout) = layered_cluster();
    let admin = RetentionAdmin::new(Arc::clone(&cluster.blobs), cluster.consensus.state());
    let (whole, parts) = store_split(&cluster, &layout).await;
    let artifact = cluster.artifact(10).await;
    archive(&cluster, &layout, artifact.manifest).await;
    cluster.push("a", whole, Some(artifact.manifest)).await;
    let pinned = cluster.consensus.applied_ref(&key("a")).unwrap().unwrap();

    assert_eq!(admin.keep(&pinned, 7).await.unwrap(), None);
    assert_eq!(parts.map(|part| cluster.passes(part)), [[7; 3]; 2]);
    assert_eq!(admin.locate(whole).await.len(), 2 * 3);
    let purged = BTreeSet::from([ContentHash(artifact.files.hash)]);
    let contains = admin.containing(&[&pinned], &purged).await;
    assert!(matches!(contains[..], [Ok(true)]), "{contains:?}");
    let exported = collect(admin.read(artifact.manifest).await.unwrap()).await;
    assert_eq!(Digest::of(&exported.unwrap()), artifact.manifest);

    cluster.evict(parts[0]);
    assert_eq!(admin.keep(&pinned, 7).await.unwrap(), Some(whole));
}
