//! Reads and stores batches of whole blobs, with one result for each blob.

use bytes::Bytes;
use tracing::instrument;
use weir_auth::access::{Permission, Permit};
use weir_core::{
    Digest, Error as BlobError,
    blob::{ByteRange, SMALL_BLOB_BYTES, Verified, collect, put_blob},
    task::spawn_blocking,
};
use weir_listener::listen::{admission::COPIES, caller::Caller};

use super::{
    Error,
    blobs::{Blobs, within},
    compression::Content,
};

/// Maximum number of bytes that are hashed on the call's own thread, which takes about 80 µs.
/// Larger batches are hashed on blocking threads, so that other calls do not wait.
pub(super) const INLINE_HASH_BYTES: u64 = 128 << 10;

/// Bytes that one blocking thread hashes. This is enough to outweigh the cost of waking the thread,
/// and small enough to spread a full batch over the cores.
const HASH_PIECE_BYTES: u64 = 1 << 20;

impl Blobs {
    /// Reads whole blobs into memory, and returns one result per digest, in order. The protocol
    /// handler has already limited their total size.
    #[instrument(level = "debug", skip_all, fields(%caller, blobs = digests.len()))]
    pub async fn read_batch(
        &self,
        caller: &Caller,
        digests: &[Digest],
    ) -> Result<Vec<Result<Bytes, BlobError>>, Error> {
        if !caller.is_served()? {
            return Ok(digests
                .iter()
                .map(|digest| Err(BlobError::NotFound(*digest)))
                .collect());
        }
        let digests = &*within(caller, digests);
        let store = self.sources.store_for(caller);
        let is_small = |digest: &Digest| digest.size <= SMALL_BLOB_BYTES;
        if digests.is_empty() || digests.iter().all(is_small) {
            return Ok(store.get_batch(digests).await);
        }
        let small: Vec<_> = digests.iter().copied().filter(is_small).collect();
        let mut small = store.get_batch(&small).await.into_iter();
        let mut responses = Vec::with_capacity(digests.len());
        for digest in digests {
            responses.push(if is_small(digest) {
                let lost = || Err(BlobError::Internal("a store omitted a result".into()));
                small.next().unwrap_or_else(lost)
            } else {
                // Only a few large blobs fit into a batch, so they are read one by one.
                match store.get(*digest, ByteRange::ALL).await {
                    Ok(stream) => collect(stream).await,
                    Err(error) => Err(error),
                }
            });
        }
        Ok(responses)
    }

    /// Verifies and stores blobs, and returns one result per blob, in order. The protocol handler
    /// has already limited their total decompressed size.
    #[instrument(level = "debug", skip_all, fields(%caller, blobs = blobs.len()))]
    pub async fn store_batch(
        &self,
        caller: &Caller,
        mut blobs: Vec<(Digest, Content)>,
    ) -> Result<Vec<Result<(), BlobError>>, Error> {
        if caller.permit(Permission::Store)? == Permit::Skip {
            return Ok(blobs.iter().map(|_| Ok(())).collect());
        }
        let growth = blobs
            .iter()
            .map(|(digest, content)| content.growth(*digest));
        let _memory = match growth.sum() {
            0 => None,
            // Use the response budget, since the call already holds part of the request budget.
            bytes => Some(
                self.limits
                    .responses
                    .share_of(caller)
                    .acquire(bytes * COPIES)
                    .await?,
            ),
        };
        for (digest, _) in &mut blobs {
            digest.space = caller.keyspace();
        }
        let new = match self.demotions.of(caller) {
            Some(it) => {
                it.new_among(&Vec::from_iter(blobs.iter().map(|blob| blob.0)))
                    .await
            }
            None => Vec::new(),
        };
        let mut outcomes = Vec::with_capacity(blobs.len());
        let mut small = Vec::with_capacity(blobs.len());
        let mut small_at = Vec::with_capacity(blobs.len());
        let mut large = Vec::new();
        for (index, checked) in verify(blobs).await?.into_iter().enumerate() {
            outcomes.push(Ok(()));
            match checked {
                Ok(blob) if blob.digest().size <= SMALL_BLOB_BYTES => {
                    small_at.push(index);
                    small.push(blob);
                }
                Ok(blob) => large.push((index, blob)),
                Err(error) => outcomes[index] = Err(error),
            }
        }
        if !small.is_empty() {
            for (index, outcome) in small_at.into_iter().zip(self.store.put_batch(small).await) {
                outcomes[index] = outcome;
            }
        }
        // At most 64 large blobs fit into a batch, and few clients send any, so storing them
        // sequentially is fast enough.
        for (index, blob) in large {
            outcomes[index] = put_blob(&*self.store, blob).await.map(drop);
        }
        self.demotions.add(new);
        Ok(outcomes)
    }
}

type Checked = Vec<Result<Verified, BlobError>>;

/// Hashes blobs, on blocking threads if they are large.
async fn verify(blobs: Vec<(Digest, Content)>) -> Result<Checked, BlobError> {
    let sizes = blobs.iter().map(|(digest, content)| content.size(*digest));
    let total: u64 = sizes.sum();
    if total <= INLINE_HASH_BYTES {
        return Ok(check_all(blobs));
    }
    let mut pieces = Vec::new();
    let mut piece = Vec::new();
    let mut piece_bytes = 0;
    for (digest, content) in blobs {
        piece_bytes += content.size(digest);
        piece.push((digest, content));
        if piece_bytes >= HASH_PIECE_BYTES {
            pieces.push(hash_elsewhere(std::mem::take(&mut piece)));
            piece_bytes = 0;
        }
    }
    pieces.push(hash_elsewhere(piece));
    let mut checked = Vec::new();
    for piece in pieces {
        let panicked = |_| BlobError::Internal("a hashing thread panicked".into());
        checked.extend(piece.await.map_err(panicked)?);
    }
    Ok(checked)
}

fn hash_elsewhere(piece: Vec<(Digest, Content)>) -> tokio::task::JoinHandle<Checked> {
    spawn_blocking(move || check_all(piece))
}

fn check_all(blobs: Vec<(Digest, Content)>) -> Checked {
    let plain = |(digest, content): (_, Content)| Ok((digest, content.into_plain(digest)?));
    Verified::check_all(blobs.into_iter().map(plain).collect())
}
