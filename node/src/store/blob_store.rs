//! [`BlobStore`] of the local disk: finds, reads and stores blobs for clients.

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream;
use weir_cluster::{
    BlobHash, Digest, Error,
    blob::{
        BlobStore, BlobStream, ByteRange, CHUNK_BYTES, Lease, Put, SMALL_BLOB_BYTES, Verified,
        collect, put_blob,
    },
    words::key::BlobKind,
};

use super::{
    LocalStore,
    files::{
        self,
        read::OpenFile,
        upload::LargeUpload,
        writer::{NewFile, STEP_BYTES},
    },
    index::{Touch, retention::Source},
    segments::{queue, read, record::record_len, upload::SmallUpload},
};

/// Most bytes of a batch that are copied from the page cache on the async thread: some 100 µs.
const READ_IN_PLACE_BYTES: u64 = 1 << 20;

#[async_trait]
impl BlobStore for LocalStore {
    async fn find_missing(&self, digests: &[Digest], lease: Lease) -> Result<Vec<u32>, Error> {
        let now = self.core.clock.now();
        let (missing, renewed) = self.core.index.lease_all(digests, lease, now);
        self.core.persist_leases(&renewed).await?;
        if !lease.is_use() {
            // A fenced volume has written no mark. If the pass counted as having reached it, the
            // older marks on its disk would keep nothing after a restart.
            self.core.volume.check_writable()?;
        }
        // A lease renewed after the last checkpoint would be forgotten.
        if self.core.volume.is_closed() {
            return Err(queue::stopped());
        }
        Ok(missing)
    }

    async fn size_of(&self, blob: BlobHash) -> Result<Option<u64>, Error> {
        Ok(match blob.is_of_empty_blob() {
            true => Some(0),
            false => self.core.index.size_of(&blob),
        })
    }

    async fn get(&self, digest: Digest, range: ByteRange) -> Result<BlobStream, Error> {
        let range = range.bytes_of(digest)?;
        let here = self.touch(&digest);
        if !here.is_present() {
            return Err(Error::NotFound(digest));
        }
        let renewal = here.renewal();
        self.core.queue_leases(renewal.as_slice());
        self.stream(digest, range).await
    }

    async fn get_batch(&self, digests: &[Digest]) -> Vec<Result<Bytes, Error>> {
        let touched = digests.iter().map(|digest| self.touch(digest));
        let renewed: Vec<_> = touched.filter_map(Touch::renewal).collect();
        self.core.queue_leases(&renewed);
        self.read_all(digests).await
    }

    async fn put(&self, digest: Digest) -> Result<Put, Error> {
        let here = self.touch(&digest);
        if here.is_present() {
            let renewal = here.renewal();
            self.core.persist_leases(renewal.as_slice()).await?;
            return Ok(Put::Present);
        }
        self.begin(digest, Source::Put).await
    }

    async fn put_batch(&self, blobs: Vec<Verified>) -> Vec<Result<(), Error>> {
        let digests: Vec<_> = blobs.iter().map(Verified::digest).collect();
        let (small, large): (Vec<_>, Vec<_>) = blobs
            .into_iter()
            .partition(|blob| blob.digest().size <= SMALL_BLOB_BYTES);
        let appended = match small.is_empty() {
            true => Ok(()),
            false => self.core.append(small).await,
        };
        let mut large = large.into_iter();
        let (mut answers, mut renewed) = (Vec::with_capacity(digests.len()), Vec::new());
        for digest in digests {
            answers.push(
                if digest.size > SMALL_BLOB_BYTES
                    && let Some(blob) = large.next()
                {
                    put_blob(self, blob).await.map(drop)
                } else if let Err(Error::Exhausted(_)) = appended
                    && let here = self.touch(&digest)
                    && here.is_present()
                {
                    // It needs no room.
                    renewed.extend(here.renewal());
                    Ok(())
                } else {
                    appended.clone()
                },
            );
        }
        if let Err(error) = self.core.persist_leases(&renewed).await {
            answers.fill(Err(error));
        }
        answers
    }
}

impl LocalStore {
    /// Streams a stored blob. Counts as no use of it.
    pub(super) async fn stream(
        &self,
        digest: Digest,
        range: std::ops::Range<u64>,
    ) -> Result<BlobStream, Error> {
        if range.is_empty() && (digest.is_empty_blob() || self.core.index.contains(&digest)) {
            return Ok(Box::pin(stream::empty()));
        }
        let core = self.core.clone();
        if digest.size > SMALL_BLOB_BYTES {
            let open = self
                .core
                .read(move || OpenFile::open(core, &digest))
                .await??;
            return Ok(open.stream(range));
        }
        let bytes = match read::read_cached(&core, &digest) {
            Some(bytes) => bytes,
            None => {
                self.core
                    .read(move || read::read_small(&core, &digest))
                    .await??
            }
        };
        let bytes = bytes.slice(range.start as usize..range.end as usize);
        debug_assert!(bytes.len() <= CHUNK_BYTES);
        Ok(Box::pin(stream::once(async { Ok(bytes) })))
    }

    /// Reads whole blobs; one answer per digest, in order. Counts as no use of
    /// them.
    pub(super) async fn read_all(&self, digests: &[Digest]) -> Vec<Result<Bytes, Error>> {
        let mut answers = vec![Ok(Bytes::new()); digests.len()];
        let mut small = read::in_disk_order(&self.core.index, digests);
        small.retain(|index| {
            let digest = digests[*index];
            !digest.is_empty_blob() && digest.size <= SMALL_BLOB_BYTES
        });
        let bytes: u64 = small.iter().map(|index| digests[*index].size).sum();
        if bytes <= READ_IN_PLACE_BYTES {
            small.retain(|index| {
                let cached = read::read_cached(&self.core, &digests[*index]);
                cached.map(|bytes| answers[*index] = Ok(bytes)).is_none()
            });
        }
        if !small.is_empty() {
            let core = self.core.clone();
            let wanted: Vec<_> = small.iter().map(|index| digests[*index]).collect();
            let read = move || {
                wanted
                    .iter()
                    .map(|it| read::read_small(&core, it))
                    .collect()
            };
            let read: Result<Vec<_>, _> = self.core.read(read).await;
            let read = read.unwrap_or_else(|error| vec![Err(error); small.len()]);
            for (index, answer) in small.into_iter().zip(read) {
                answers[index] = answer;
            }
        }
        for (digest, answer) in digests.iter().zip(&mut answers) {
            if digest.size > SMALL_BLOB_BYTES {
                *answer = match self.stream(*digest, 0..digest.size).await {
                    Ok(stream) => collect(stream).await,
                    Err(error) => Err(error),
                };
            }
        }
        answers
    }

    /// Begins an upload of a blob that is not stored yet.
    pub(super) async fn begin(&self, digest: Digest, source: Source) -> Result<Put, Error> {
        let core = self.core.clone();
        core.volume.check_writable()?;
        if core.purged.contains(&digest) {
            return Ok(Put::Present);
        }
        if source == Source::Put {
            core.admit_to_share(digest.space.namespace, digest.size)
                .await?;
        }
        if digest.size <= SMALL_BLOB_BYTES {
            // Space is reserved at the commit. If there is none, the client learns
            // it before it sends the bytes.
            drop(core.admit(record_len(digest.size as u32), source).await?);
            let upload = SmallUpload::new(core, digest, source);
            return Ok(Put::Upload(Box::new(upload)));
        }
        if digest.space.kind != BlobKind::Cas {
            return Err(Error::Invalid(format!(
                "record {digest} is over {SMALL_BLOB_BYTES} bytes"
            )));
        }
        let Some(len) = files::file_len(digest.size) else {
            return Err(Error::Invalid(format!(
                "blob {digest} is too large for a file"
            )));
        };
        // Even this call blocks on a network mount that hangs.
        let refreshed = core.clone();
        let refresh = core.read(move || refreshed.refresh_limit());
        core.volume.unless_stalled(refresh).await?;
        if len > core.volume.limit() {
            return Err(core.no_space(len));
        }
        let reserved = len.min(STEP_BYTES);
        let file = NewFile {
            digest,
            len,
            reserved,
            _permit: core.large_file_permit()?,
            reservation: core.admit(reserved, source).await?,
            source,
        };
        Ok(Put::Upload(Box::new(LargeUpload::begin(core, file).await?)))
    }

    /// Marks the blob as used, if it is stored, and renews its lease as the cluster
    /// has agreed.
    pub(super) fn touch(&self, digest: &Digest) -> Touch {
        let (now, index) = (self.core.clock.now(), &self.core.index);
        match digest.is_empty_blob() {
            true => Touch::Present,
            false => index.touch(digest, now, index.grant(now)),
        }
    }
}

pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Error> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| Error::Internal(format!("read: {error}")))
}
