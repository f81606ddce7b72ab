//! The blobs on this machine's disk.
//!
//! Nothing here can fail a request: a blob that is damaged, or that a slow disk does not deliver in
//! time, counts as absent, and one that cannot be written is not stored.

use std::{collections::HashSet, sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::time::timeout;
use weir_core::{
    Digest,
    blob::{BlobStream, ByteRange, Lease, Put, Upload, Verified, verify_stream},
    blocking,
    task::spawn,
};

use crate::{Host, budget::Budget};

/// Time after which the server is asked instead of the disk.
pub(crate) const DISK_TIMEOUT: Duration = Duration::from_secs(5);

/// Memory for the blobs that wait to be written.
const UNWRITTEN_BYTES: u32 = 64 << 20;

/// The slowest rate at which a large blob is verified before it counts as absent.
const MIN_BYTES_PER_SECOND: u64 = 50 << 20;

pub(crate) struct Disk {
    host: Arc<dyn Host>,
    unwritten: Budget,
}

impl Disk {
    pub(crate) fn new(host: Arc<dyn Host>) -> Self {
        let unwritten = Budget::new(UNWRITTEN_BYTES);
        Self { host, unwritten }
    }

    /// Returns those of the blobs that are stored.
    pub(crate) async fn stored(&self, blobs: &[Digest]) -> HashSet<Digest> {
        let search = async {
            let store = self.host.store()?;
            let missing = store.find_missing(blobs, Lease::of(0)).await.ok()?;
            let mut stored = HashSet::from_iter(blobs.iter().copied());
            for index in missing {
                stored.remove(&blobs[index as usize]);
            }
            Some(stored)
        };
        in_time(search).await.unwrap_or_default()
    }

    /// Reads blobs that fit into memory. They are hashed again, because the directory may have been
    /// restored from anywhere.
    pub(crate) async fn read(&self, blobs: &[Digest]) -> Vec<Option<Bytes>> {
        let read = async {
            let store = self.host.store().filter(|_| !blobs.is_empty())?;
            let read = blobs.iter().zip(store.get_batch(blobs).await);
            let read = Vec::from_iter(read.map(|(blob, bytes)| Ok((*blob, bytes?))));
            let checked = blocking::compute(|| Verified::check_all(read)).await.ok()?;
            let intact = checked
                .into_iter()
                .map(|result| Some(result.ok()?.into_bytes()));
            Some(intact.collect())
        };
        (in_time(read).await).unwrap_or_else(|| vec![None; blobs.len()])
    }

    /// Verifies a large blob, and then opens it at `offset`.
    pub(crate) async fn open(&self, blob: Digest, offset: u64) -> Option<BlobStream> {
        let store = self.host.store()?;
        let open = async {
            verify_stream(blob, store.get(blob, ByteRange::ALL).await?).await?;
            let length = u64::MAX;
            store.get(blob, ByteRange { offset, length }).await
        };
        let limit = DISK_TIMEOUT + Duration::from_secs(blob.size / MIN_BYTES_PER_SECOND);
        timeout(limit, open).await.ok()?.ok()
    }

    /// Stores blobs in the background.
    pub(crate) fn keep(&self, blobs: Vec<Verified>) {
        let bytes = blobs.iter().map(|blob| blob.digest().size).sum();
        if let Some((store, permit)) = self.host.store().zip(self.unwritten.try_take(bytes)) {
            spawn(async move {
                store.put_batch(blobs).await;
                drop(permit);
            });
        }
    }

    /// Begins to store a large blob, which the store verifies.
    pub(crate) async fn create(&self, blob: Digest) -> Option<Box<dyn Upload>> {
        let store = self.host.store()?;
        match timeout(DISK_TIMEOUT, store.put(blob)).await {
            Ok(Ok(Put::Upload(upload))) => Some(upload),
            _ => None,
        }
    }
}

pub(crate) async fn in_time<T>(work: impl Future<Output = Option<T>>) -> Option<T> {
    timeout(DISK_TIMEOUT, work).await.ok()?
}
