//! [`BlobStore`] of the local disk: finds, reads and stores blobs for clients.

use async_trait::async_trait;
use bytes::Bytes;
use weir_core::{
    BlobHash, Digest, Error,
    blob::{
        BlobStore, BlobStream, ByteRange, Frame, FrameStream, Lease, Put, Recency,
        SMALL_BLOB_BYTES, Verified, put_verified,
    },
};

use super::LocalStore;
use crate::{error::closed, index::Touch, lease_state::Source, read::pool::Lane};

/// The cost of one index lookup, expressed as the number of bytes that cost about as much to read.
const LOOKUP_BYTES: u64 = 512;

#[async_trait]
impl BlobStore for LocalStore {
    async fn find_missing(&self, digests: &[Digest], lease: Lease) -> Result<Vec<u32>, Error> {
        let now = self.clock.now();
        if lease.is_use() {
            self.compressor
                .control
                .note_read(digests.len() as u64 * LOOKUP_BYTES);
        }
        if lease.recency == Recency::Demote {
            self.candidates.demote(digests, now);
        }
        let (missing, renewed) = self.index.lease_all(digests, lease, now);
        self.leases.persist(&renewed).await?;
        if !lease.is_use() {
            // A fenced volume has not written the marks. If the pass counted as complete here, the
            // older marks on disk would protect nothing after a restart.
            self.volume.check_writable()?;
        }
        // A lease renewed after the final checkpoint would be lost.
        if self.volume.is_closed() {
            return Err(closed());
        }
        Ok(missing)
    }

    async fn size_of(&self, blob: BlobHash) -> Result<Option<u64>, Error> {
        Ok(if blob.is_of_empty_blob() {
            Some(0)
        } else {
            self.index.size_of(&blob)
        })
    }

    async fn get(&self, digest: Digest, range: ByteRange) -> Result<BlobStream, Error> {
        let range = range.bytes_of(digest)?;
        self.touch_for_read(digest)?;
        self.reader.stream(digest, range).await
    }

    async fn get_batch(&self, digests: &[Digest]) -> Vec<Result<Bytes, Error>> {
        self.touch_all_for_read(digests);
        self.reader.read_all(digests).await
    }

    async fn get_frames(&self, digest: Digest) -> Result<FrameStream, Error> {
        self.touch_for_read(digest)?;
        self.reader.frames(digest).await
    }

    async fn get_frames_batch(&self, digests: &[Digest]) -> Vec<Result<Vec<Frame>, Error>> {
        self.touch_all_for_read(digests);
        self.reader.read_all_frames(digests, Lane::Bulk).await
    }

    async fn put(&self, digest: Digest) -> Result<Put, Error> {
        self.put_from(digest, Source::UPLOAD).await
    }

    async fn put_batch(&self, blobs: Vec<Verified>) -> Vec<Result<(), Error>> {
        self.put_leased(blobs, Lease::WHOLE).await
    }

    async fn put_leased(&self, blobs: Vec<Verified>, lease: Lease) -> Vec<Result<(), Error>> {
        let source = Source::Put(lease.seconds);
        let digests: Vec<_> = blobs.iter().map(Verified::digest).collect();
        let (small, large): (Vec<_>, Vec<_>) = blobs
            .into_iter()
            .partition(|blob| blob.digest().size <= SMALL_BLOB_BYTES);
        let appended = if small.is_empty() {
            Ok(())
        } else {
            self.small_writer.append(small, source).await
        };
        let mut large = large.into_iter();
        let mut results = Vec::with_capacity(digests.len());
        let mut renewed = Vec::new();
        for digest in digests {
            results.push(
                if digest.size > SMALL_BLOB_BYTES
                    && let Some(blob) = large.next()
                {
                    async { put_verified(self.put_from(digest, source).await?, blob).await }.await
                } else if let Err(Error::Exhausted(_)) = appended
                    && let here = self.renew(&digest, source)
                    && here.is_present()
                {
                    // The blob is already stored, so it needs no space.
                    renewed.extend(here.renewal());
                    Ok(())
                } else {
                    appended.clone()
                },
            );
        }
        if let Err(error) = self.leases.persist(&renewed).await {
            results.fill(Err(error));
        }
        results
    }
}

impl LocalStore {
    async fn put_from(&self, digest: Digest, source: Source) -> Result<Put, Error> {
        let here = self.renew(&digest, source);
        if here.is_present() {
            self.leases.persist(here.renewal().as_slice()).await?;
            return Ok(Put::Present);
        }
        self.begin(digest, source).await
    }

    /// Renews the lease of a blob that is uploaded again, if it is stored.
    fn renew(&self, digest: &Digest, source: Source) -> Touch {
        if digest.is_empty_blob() {
            Touch::Present
        } else {
            self.index.renew(digest, source, self.clock.now())
        }
    }

    /// Begins an upload of a blob that is not stored yet.
    pub(super) async fn begin(&self, digest: Digest, source: Source) -> Result<Put, Error> {
        self.volume.check_writable()?;
        if self.purged.contains(&digest) {
            return Ok(Put::Present);
        }
        if matches!(source, Source::Put(_)) {
            self.admission
                .admit_to_share(digest.space.namespace, digest.size)
                .await?;
        }
        self.admission.admit_blobs(1, source).await?;
        let upload = if digest.size <= SMALL_BLOB_BYTES {
            self.small_writer.begin(digest, source).await?
        } else {
            self.large_writer.begin(digest, source).await?
        };
        Ok(Put::Upload(upload))
    }

    fn touch_for_read(&self, digest: Digest) -> Result<(), Error> {
        let here = self.touch(&digest);
        if !here.is_present() {
            return Err(Error::NotFound(digest));
        }
        self.compressor.control.note_read(digest.size);
        self.leases.queue(here.renewal().as_slice());
        Ok(())
    }

    fn touch_all_for_read(&self, digests: &[Digest]) {
        let sizes = digests.iter().map(|digest| digest.size);
        self.compressor
            .control
            .note_read(sizes.fold(0, u64::saturating_add));
        let touched = digests.iter().map(|digest| self.touch(digest));
        let renewed: Vec<_> = touched.filter_map(Touch::renewal).collect();
        self.leases.queue(&renewed);
    }

    /// Marks the blob as used, if it is stored, and renews its lease for the cluster's configured
    /// duration.
    pub(crate) fn touch(&self, digest: &Digest) -> Touch {
        self.renew(digest, Source::UPLOAD)
    }
}
