//! A scenario with an additional client that uploads and reads large blobs that share chunks.
//!
//! Only these runs include the chunking layer, because its extra messages would change the
//! behaviour of every seed in the other runs.

use bytes::Bytes;
use rand::{RngExt, seq::IndexedRandom};
use tokio_util::sync::CancellationToken;
use weir_core::{
    Digest, Error,
    blob::{BlobStore, ByteRange, ChunkList, ListRecord, collect, put_bytes},
    entropy,
    testing::sample,
};
use weir_replication::chunking::ChunkingConfig;

use super::{
    Outcome,
    clients::{CLIENTS, LARGE_BYTES, attempt, point},
    cluster::{Cluster, pause},
    node::Process,
    simulate, under_faults,
};

/// Size of the original blob, of which all others are variants. The longest span two chunking
/// windows.
const ORIGINAL_BYTES: usize = 5 << 19;
/// Maximum number of large blobs acknowledged in a run. Each is read through every node at the end.
const BLOBS: usize = 6;

/// Like [`run`](super::run), but with chunked blobs. The ordinary clients' large blobs are not
/// chunked.
pub(super) fn near_duplicates(seed: u64) -> Outcome {
    simulate(seed, |cluster| async move {
        let cluster = cluster.with_chunking(ChunkingConfig {
            above_bytes: Some(LARGE_BYTES as u64),
            ..ChunkingConfig::default()
        });
        let count = entropy::rng().random_range(3..=5);
        cluster.begin(count).await;
        let mut client = Client {
            cluster: cluster.clone(),
            original: sample(entropy::random(), ORIGINAL_BYTES),
            acknowledged: Vec::new(),
        };
        client.call().await;
        if client.acknowledged.is_empty() {
            let what = "no chunked blob is acknowledged without faults";
            return cluster.recorder().violation(what.into());
        }

        let stop = CancellationToken::new();
        let faults = async {
            under_faults(&cluster).await;
            stop.cancel();
        };
        let calls = async {
            while !stop.is_cancelled() {
                pause(300..1_500).await;
                client.call().await;
            }
        };
        futures::future::join(faults, calls).await;
        cluster.converge().await;
        cluster.read_all().await;
    })
}

struct Client {
    cluster: Cluster,
    original: Bytes,
    acknowledged: Vec<(Digest, Bytes)>,
}

impl Client {
    /// Makes one call through a random node. The first call is always an upload.
    async fn call(&mut self) {
        let Some((number, process)) = self.cluster.any() else {
            return;
        };
        let recorder = self.cluster.recorder().clone();
        let node = (number, &process);
        let uploads = self.acknowledged.len() < BLOBS && entropy::random();
        let known = self.acknowledged.choose(&mut entropy::rng()).cloned();
        match known.filter(|_| !uploads) {
            None => attempt(&recorder, node, (CLIENTS, "variant"), self.push(&process)).await,
            Some(blob) => attempt(&recorder, node, (CLIENTS, "range"), range(&process, blob)).await,
        }
    }

    /// Uploads a prefix of the original with a few bytes inserted, checks that each part already
    /// has enough copies, and sets a ref to the blob.
    async fn push(&mut self, process: &Process) -> Result<String, Error> {
        let end = entropy::rng().random_range(LARGE_BYTES..=ORIGINAL_BYTES);
        let at = entropy::rng().random_range(0..end);
        let (before, after) = self.original[..end].split_at(at);
        let inserted = entropy::random::<u64>().to_le_bytes();
        let bytes = Bytes::from([before, &inserted[..], after].concat());

        let blob = put_bytes(&*process.blobs, bytes.clone()).await?;
        let needed = process.gateway.view().write_quorum();
        let recorder = self.cluster.recorder();
        let list = stored_list(&self.cluster, blob).await?;
        for part in list.parts() {
            let copies = self.cluster.copies(part);
            if copies < needed {
                recorder.violation(format!(
                    "blob {blob} is acknowledged at {copies} of {needed} copies of its part {part}"
                ));
            }
        }
        recorder.record().parts.insert(blob, list.parts().collect());
        recorder.record().blobs.push(blob);
        self.acknowledged.push((blob, bytes));
        point(recorder, process, blob).await
    }
}

/// Reads a random range of an acknowledged blob, and compares it with the expected bytes.
async fn range(process: &Process, (blob, bytes): (Digest, Bytes)) -> Result<String, Error> {
    let offset = entropy::rng().random_range(0..blob.size);
    let length = entropy::rng().random_range(1..=blob.size - offset);
    let stream = process
        .blobs
        .get(blob, ByteRange { offset, length })
        .await?;
    if collect(stream).await? != bytes[offset as usize..][..length as usize] {
        return Err(Error::Corrupt(blob));
    }
    Ok(format!("{length} bytes at {offset} of {blob}"))
}

/// Reads a blob's chunk list directly from the stores, bypassing the gateways.
async fn stored_list(cluster: &Cluster, blob: Digest) -> Result<ChunkList, Error> {
    let key = ListRecord::key(blob);
    let record = ListRecord::decode(key, &stored(cluster, key).await?)?;
    ChunkList::decode(record, &stored(cluster, record.table).await?)
}

async fn stored(cluster: &Cluster, part: Digest) -> Result<Bytes, Error> {
    let store = {
        let nodes = cluster.nodes();
        let mut stores = nodes.values().map(|node| &node.identity.store);
        stores.find(|store| store.contains(part)).cloned()
    };
    let store = store.ok_or(Error::NotFound(part))?;
    collect(store.get(part, ByteRange::ALL).await?).await
}
