//! An in-memory blob store, for testing the layers above the store.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use futures::stream;
use parking_lot::Mutex;

use crate::{
    BlobHash, Digest, Error, Keyspace, Slot, SlotSet,
    blob::{
        BlobStore, BlobStream, ByteRange, CheckedFrame, Frame, FrameStream, Held, Inventory, Lease,
        Put, SMALL_BLOB_BYTES, STREAM_BUFFER_BYTES, ScanPage, Stage, Summaries, Upload, Verified,
        Version, plain_frames, plain_frames_batch,
    },
    progress,
    types::key::ActionKey,
};

/// Number of writes that one page of a scan covers.
const SCAN_PAGE_BLOBS: usize = 500;

/// An in-memory store without eviction or leases. Clones share their content.
#[derive(Clone, Default)]
pub struct MemoryStore {
    // A blocking mutex: held for map operations only, never across an await.
    content: Arc<Mutex<Content>>,
}

#[derive(Default)]
struct Content {
    blobs: BTreeMap<Digest, Bytes>,
    /// Compressed frames to return for each blob. See [`MemoryStore::set_frames`].
    frames: BTreeMap<Digest, Vec<Frame>>,
    /// Every blob that was ever stored, in the order of the writes.
    written: Vec<Digest>,
    changes: u64,
    bytes: u64,
    /// Total size beyond which uploads are rejected. See [`MemoryStore::set_limit`].
    limit_bytes: Option<u64>,
    /// Idle time beyond which offered blobs are declined. See [`MemoryStore::set_horizon`].
    horizon_seconds: Option<u32>,
    /// Idle time that is reported for every blob.
    idle_seconds: u32,
    /// The retention pass that marked each blob, if any.
    passes: BTreeMap<Digest, u32>,
    /// `true` if batch reads never return. See [`MemoryStore::hang_batch_reads`].
    batch_reads_hang: bool,
    /// Time that each read takes. See [`MemoryStore::set_busy`].
    read_time: Duration,
    /// `true` if the compressed frames of uploads are stored. See [`MemoryStore::keep_frames`].
    keeps_frames: bool,
}

impl Content {
    fn insert(&mut self, digest: Digest, bytes: Bytes) -> Result<(), Error> {
        if self.blobs.contains_key(&digest) {
            return Ok(());
        }
        self.check_capacity(digest)?;
        self.blobs.insert(digest, bytes);
        self.written.push(digest);
        self.bytes += digest.size;
        self.changes += 1;
        Ok(())
    }

    fn insert_frames(&mut self, digest: Digest, frames: Vec<Frame>) {
        if self.keeps_frames && frames.iter().any(Frame::is_compressed) {
            self.frames.insert(digest, frames);
        }
    }

    fn held(&self, digest: &Digest) -> Held {
        Held {
            digest: *digest,
            idle_seconds: self.idle_seconds,
            lease_seconds: 0,
            pass: self.passes.get(digest).copied().unwrap_or(0),
        }
    }

    fn check_capacity(&self, digest: Digest) -> Result<(), Error> {
        let sum = self.bytes + digest.size;
        if self.limit_bytes.is_some_and(|limit| sum > limit) {
            Err(Error::Exhausted("the store in memory is full".into()))
        } else {
            Ok(())
        }
    }

    fn remove(&mut self, digest: Digest) -> bool {
        let removed = self.blobs.remove(&digest).is_some();
        if removed {
            self.changes += 1;
            self.bytes -= digest.size;
        }
        removed
    }
}

impl MemoryStore {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Makes [`BlobStore::get_batch`] never return, like a disk that hangs.
    pub fn hang_batch_reads(&self) {
        self.content.lock().batch_reads_hang = true;
    }

    /// Makes each read take this long while it reports progress, like a disk with a long queue.
    pub fn set_busy(&self, read_time: Duration) {
        self.content.lock().read_time = read_time;
    }

    async fn wait_for_disk(&self) {
        const STEP: Duration = Duration::from_millis(40);
        let steps = self.content.lock().read_time.as_millis() / STEP.as_millis();
        for _ in 0..steps {
            tokio::time::sleep(STEP).await;
            progress::report();
        }
    }

    /// Sets whether the compressed frames of uploads are stored, as in a store with compression.
    pub fn keep_frames(&self, is_on: bool) {
        self.content.lock().keeps_frames = is_on;
    }

    /// Makes reads of a stored blob return these frames, as if it had been stored in that form. The
    /// frames are not verified.
    pub fn set_frames(&self, digest: Digest, frames: Vec<Frame>) {
        self.content.lock().frames.insert(digest, frames);
    }

    /// Returns the digests of all blobs in ascending order.
    #[must_use]
    pub fn digests(&self) -> Vec<Digest> {
        self.content.lock().blobs.keys().copied().collect()
    }

    /// Returns every blob that was ever stored, in the order of the writes.
    #[must_use]
    pub fn written(&self) -> Vec<Digest> {
        self.content.lock().written.clone()
    }

    #[must_use]
    pub fn contains(&self, digest: Digest) -> bool {
        self.content.lock().blobs.contains_key(&digest)
    }

    /// Removes a blob. Returns `true` if it was present.
    pub fn remove(&self, digest: Digest) -> bool {
        self.content.lock().remove(digest)
    }

    /// Removes all blobs, simulating the loss of a volume.
    pub fn clear(&self) {
        let mut content = self.content.lock();
        content.blobs.clear();
        content.bytes = 0;
        content.changes += 1;
    }

    /// Adds these digests without any content, for testing the cost of large inventories.
    pub fn claim(&self, digests: impl IntoIterator<Item = Digest>) {
        let mut content = self.content.lock();
        let claimed = digests.into_iter().map(|digest| (digest, Bytes::new()));
        content.blobs.extend(claimed);
        content.changes += 1;
    }

    /// Returns the retention pass that marked a blob, or 0 if it is unmarked.
    #[must_use]
    pub fn pass_of(&self, digest: Digest) -> u32 {
        self.content
            .lock()
            .passes
            .get(&digest)
            .copied()
            .unwrap_or(0)
    }

    /// Rejects blobs that would take the total size above `bytes`, like a store that is full of
    /// leased blobs.
    pub fn set_limit(&self, bytes: Option<u64>) {
        self.content.lock().limit_bytes = bytes;
    }

    /// Declines blobs that were idle for longer than this, as a full store
    /// would.
    pub fn set_horizon(&self, seconds: u32) {
        self.content.lock().horizon_seconds = Some(seconds);
    }

    /// Sets the idle time that all blobs report.
    pub fn set_idle(&self, seconds: u32) {
        self.content.lock().idle_seconds = seconds;
    }

    fn frames(&self, digest: Digest) -> Option<Vec<Frame>> {
        self.content.lock().frames.get(&digest).cloned()
    }

    fn bytes(&self, digest: Digest) -> Result<Bytes, Error> {
        if digest.is_empty_blob() {
            return Ok(Bytes::new());
        }
        self.content
            .lock()
            .blobs
            .get(&digest)
            .cloned()
            .ok_or(Error::NotFound(digest))
    }
}

#[async_trait]
impl BlobStore for MemoryStore {
    async fn find_missing(&self, digests: &[Digest], lease: Lease) -> Result<Vec<u32>, Error> {
        let mut content = self.content.lock();
        if lease.pass > 0 {
            let marks = digests.iter().map(|digest| (*digest, lease.pass));
            content.passes.extend(marks);
        }
        let blobs = &content.blobs;
        Ok((0..)
            .zip(digests)
            .filter(|(_, digest)| !digest.is_empty_blob() && !blobs.contains_key(digest))
            .map(|(index, _)| index)
            .collect())
    }

    async fn size_of(&self, blob: BlobHash) -> Result<Option<u64>, Error> {
        if blob.is_of_empty_blob() {
            return Ok(Some(0));
        }
        let content = self.content.lock();
        let found = content
            .blobs
            .keys()
            .find(|digest| BlobHash::from(**digest) == blob);
        Ok(found.map(|digest| digest.size))
    }

    async fn get(&self, digest: Digest, range: ByteRange) -> Result<BlobStream, Error> {
        let bytes = self.bytes(digest)?;
        self.wait_for_disk().await;
        let range = range.bytes_of(digest)?;
        let mut rest = bytes.slice(range.start as usize..range.end as usize);
        Ok(Box::pin(stream::iter(std::iter::from_fn(move || {
            (!rest.is_empty()).then(|| Ok(rest.split_to(rest.len().min(STREAM_BUFFER_BYTES))))
        }))))
    }

    async fn get_batch(&self, digests: &[Digest]) -> Vec<Result<Bytes, Error>> {
        if self.content.lock().batch_reads_hang {
            return std::future::pending().await;
        }
        self.wait_for_disk().await;
        digests.iter().map(|digest| self.bytes(*digest)).collect()
    }

    async fn get_frames(&self, digest: Digest) -> Result<FrameStream, Error> {
        let plain = self.get(digest, ByteRange::ALL).await?;
        Ok(match self.frames(digest) {
            Some(frames) => Box::pin(stream::iter(frames.into_iter().map(Ok))),
            None => plain_frames(plain),
        })
    }

    async fn get_frames_batch(&self, digests: &[Digest]) -> Vec<Result<Vec<Frame>, Error>> {
        let plain = plain_frames_batch(self.get_batch(digests).await);
        let blobs = plain.into_iter().zip(digests);
        let blobs =
            blobs.map(|(blob, digest)| blob.map(|frames| self.frames(*digest).unwrap_or(frames)));
        blobs.collect()
    }

    async fn put(&self, digest: Digest) -> Result<Put, Error> {
        if digest.is_empty_blob() || self.content.lock().blobs.contains_key(&digest) {
            return Ok(Put::Present);
        }
        self.content.lock().check_capacity(digest)?;
        Ok(Put::Upload(Box::new(MemoryUpload {
            store: self.clone(),
            stage: Stage::new(digest),
            bytes: BytesMut::new(),
            frames: Vec::new(),
        })))
    }

    async fn put_batch(&self, blobs: Vec<Verified>) -> Vec<Result<(), Error>> {
        let mut stored = self.content.lock();
        blobs
            .into_iter()
            .map(|blob| {
                if blob.digest().is_empty_blob() {
                    return Ok(());
                }
                stored.insert_frames(blob.digest(), blob.frames().to_vec());
                stored.insert(blob.digest(), blob.into_bytes())
            })
            .collect()
    }
}

#[async_trait]
impl Inventory for MemoryStore {
    fn version(&self) -> Version {
        Version {
            opened: 1,
            changes: self.content.lock().changes,
        }
    }

    fn compresses(&self) -> bool {
        self.content.lock().keeps_frames
    }

    fn writes_slowly(&self) -> bool {
        !self.content.lock().read_time.is_zero()
    }

    fn summaries(&self) -> Summaries {
        let mut summaries = Summaries::empty(self.version());
        for digest in self.content.lock().blobs.keys() {
            summaries.slots[digest.slot().index()].add(digest);
        }
        summaries
    }

    async fn list(&self, slots: &[Slot]) -> Result<Vec<Held>, Error> {
        let content = self.content.lock();
        let digests = content.blobs.keys();
        Ok(digests
            .filter(|digest| slots.contains(&digest.slot()))
            .map(|digest| content.held(digest))
            .collect())
    }

    async fn scan(&self, slots: &SlotSet, position: u64) -> Result<ScanPage, Error> {
        let content = self.content.lock();
        let mut pages = content.written.chunks(SCAN_PAGE_BLOBS);
        let page = pages.nth(position as usize).unwrap_or_default().iter();
        let blobs = page
            .filter(|digest| digest.size <= SMALL_BLOB_BYTES && slots.contains(digest.slot()))
            .filter(|digest| content.blobs.contains_key(digest));
        Ok(ScanPage {
            blobs: blobs.map(|digest| content.held(digest)).collect(),
            next: pages.next().map(|_| position + 1),
        })
    }

    async fn idle(&self, digests: &[Digest]) -> Result<Vec<Option<u32>>, Error> {
        let content = self.content.lock();
        let is_here =
            |digest: &Digest| digest.is_empty_blob() || content.blobs.contains_key(digest);
        let idle = digests.iter();
        let idle = idle.map(|digest| is_here(digest).then_some(content.idle_seconds));
        Ok(idle.collect())
    }

    async fn hold(&self, blobs: &[Held]) -> Vec<bool> {
        let content = self.content.lock();
        blobs
            .iter()
            .map(|blob| blob.digest.is_empty_blob() || content.blobs.contains_key(&blob.digest))
            .collect()
    }

    fn declines(&self, blob: &Held) -> bool {
        let horizon = self.content.lock().horizon_seconds;
        blob.lease_seconds == 0 && horizon.is_some_and(|seconds| blob.idle_seconds > seconds)
    }

    async fn read(&self, digest: Digest) -> Result<BlobStream, Error> {
        self.get(digest, ByteRange::ALL).await
    }

    async fn read_batch(&self, digests: &[Digest]) -> Vec<Result<Bytes, Error>> {
        self.get_batch(digests).await
    }

    async fn read_frames(&self, digest: Digest) -> Result<FrameStream, Error> {
        self.get_frames(digest).await
    }

    async fn read_frames_batch(&self, digests: &[Digest]) -> Vec<Result<Vec<Frame>, Error>> {
        self.get_frames_batch(digests).await
    }

    async fn adopt(&self, blob: Held) -> Result<Put, Error> {
        self.put(blob.digest).await
    }

    async fn adopt_batch(&self, blobs: Vec<(Verified, Held)>) -> Vec<Result<(), Error>> {
        let blobs = blobs.into_iter().map(|(blob, _)| blob).collect();
        self.put_batch(blobs).await
    }

    async fn newest_result(
        &self,
        space: Keyspace,
        action: ActionKey,
    ) -> Result<Option<Verified>, Error> {
        let content = self.content.lock();
        let is_of = |digest: &Digest| digest.space == space && digest.hash.starts_with(&action.0);
        let records = content.blobs.iter().filter(|(digest, _)| is_of(digest));
        let newest = records.max_by_key(|(digest, _)| digest.hash);
        Ok(newest.map(|(_, bytes)| Verified::of_within(bytes.clone(), space)))
    }

    async fn drop_copies(&self, blobs: &[Held]) -> Result<u64, Error> {
        let mut content = self.content.lock();
        let dropped = blobs.iter().filter(|blob| content.remove(blob.digest));
        Ok(dropped.count() as u64)
    }
}

struct MemoryUpload {
    store: MemoryStore,
    stage: Stage,
    bytes: BytesMut,
    frames: Vec<Frame>,
}

#[async_trait]
impl Upload for MemoryUpload {
    async fn write(&mut self, buffer: Bytes) -> Result<(), Error> {
        self.write_frame(buffer.into()).await
    }

    async fn write_frame(&mut self, frame: CheckedFrame) -> Result<(), Error> {
        self.stage.update(frame.plain())?;
        self.bytes.extend_from_slice(frame.plain());
        self.frames.push(frame.into_frame());
        Ok(())
    }

    async fn commit(self: Box<Self>) -> Result<(), Error> {
        let staged = self.stage.finish()?;
        let mut content = self.store.content.lock();
        content.insert_frames(staged.digest(), self.frames);
        content.insert(staged.digest(), self.bytes.freeze())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn keeps_what_every_store_keeps() {
        crate::testing::conformance::check(&MemoryStore::new()).await;
        crate::testing::conformance::check_inventory(&MemoryStore::new()).await;
    }
}
