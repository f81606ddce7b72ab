//! Uploads of values, which are cut into pieces as they arrive.

use std::{mem, sync::Arc};

use bytes::Bytes;
use weir_core::{
    BlobHash, Digest,
    blob::{Lease, Verified},
    types::{digest, hasher::Hasher},
};
use weir_listener::listen::{
    admission::{COPIES, backlog::Backlog, calls::Call, memory_budget::MemoryPermit},
    caller::Caller,
};
use weir_proto::cluster::{ActionRecord, StoredHeader, Value};

use super::{Error, PIECE_BYTES, Values};
use crate::parts::hashes_of;

/// Maximum size of a value that is stored inside its record. A lookup receives the record from all
/// its owners, whereas a piece is read from only one.
const MAX_INLINE_BYTES: usize = 64 << 10;

/// Initial lease of a piece, until its value is first read. Once it ends, the piece is evicted in
/// order of last use like any other blob.
const INITIAL_LEASE: Lease = Lease::of(5);

/// A value that is being received. It is not visible to readers before [`Self::commit`].
pub struct ValueUpload {
    values: Values,
    record: ActionRecord,
    key: BlobHash,
    size: u64,
    pieces: Vec<Digest>,
    /// The hash of the pieces so far, if any blob was purged when the upload began.
    hasher: Option<Hasher>,
    caller: Caller,
    call: Option<Arc<Call>>,
    /// Received bytes that have not been stored in a piece yet.
    rest: Backlog,
    /// The pieces that the cluster did not have, if the upload is to be demoted.
    new_pieces: Option<Vec<Digest>>,
}

impl ValueUpload {
    pub(super) fn new(
        values: Values,
        key: BlobHash,
        record: ActionRecord,
        caller: &Caller,
    ) -> Self {
        let call = caller.connection().call.clone();
        let has_purges = values
            .finder
            .settings
            .with_blob_purges(|purges| !purges.is_empty());
        Self {
            hasher: has_purges.then(|| Hasher::new(key.space.function)),
            caller: caller.clone(),
            new_pieces: caller.is_provisional().then(Vec::new),
            rest: values.reads.limits.backlog(call.as_ref()),
            values,
            record,
            key,
            size: 0,
            pieces: Vec::new(),
            call,
        }
    }

    /// Writes the next bytes. Returns once less than one piece remains buffered.
    pub async fn write(&mut self, mut data: Bytes) -> Result<(), Error> {
        self.size += data.len() as u64;
        self.values.check_size(self.size)?;
        while !data.is_empty() {
            let free_bytes = PIECE_BYTES - self.rest.len() as usize;
            let part = data.split_to(free_bytes.min(data.len()));
            self.rest.push(part, PIECE_BYTES as u64 * COPIES).await?;
            if self.rest.len() == PIECE_BYTES as u64 {
                let (piece, _memory) = self.take_rest().await?;
                self.store_piece(piece).await?;
            }
        }
        Ok(())
    }

    /// Finishes the upload. On success the value is durable, and is the newest for its key. The
    /// caller must limit `headers` to a few KiB.
    pub async fn commit(mut self, headers: Vec<StoredHeader>) -> Result<(), Error> {
        let (mut content, _memory) = self.take_rest().await?;
        let is_small = self.pieces.is_empty() && content.len() <= MAX_INLINE_BYTES;
        if !is_small && !content.is_empty() {
            self.store_piece(mem::take(&mut content)).await?;
        }
        let mut value = Value {
            size: self.size,
            content,
            pieces: digest::pack(&self.pieces).into(),
            headers,
            ..Value::default()
        };
        // The stores recognise a purged value only if it has a single piece.
        if self.pieces.len() > 1 {
            if let Some(whole) = self.purged_hash().await? {
                self.values
                    .parts
                    .add(&self.caller, whole, &self.pieces)
                    .await;
                value = Value {
                    removed: true,
                    ..Value::default()
                };
            } else {
                self.check_pieces().await?;
            }
        }
        self.record.value = Some(value);
        let record = self.values.finder.write(self.key, &self.record).await?;
        if let Some(mut new) = self.new_pieces {
            new.extend(record);
            self.values.demotions.add(new);
        }
        Ok(())
    }

    /// Returns the hash of the whole value if that is purged.
    async fn purged_hash(&mut self) -> Result<Option<[u8; 32]>, Error> {
        let store = &self.values.finder.store;
        let settings = &self.values.finder.settings;
        let hashes = match self.hasher.take() {
            Some(hasher) => vec![hasher.finish()],
            None if settings.with_blob_purges(|purges| purges.is_empty()) => Vec::new(),
            None => {
                let hashes = hashes_of(store, &self.pieces).await?;
                hashes.iter().flatten().map(|hash| hash.0).collect()
            }
        };
        Ok(settings
            .with_blob_purges(|purges| hashes.into_iter().find(|hash| purges.contains(hash))))
    }

    async fn take_rest(&mut self) -> Result<(Bytes, MemoryPermit), Error> {
        let empty = self.values.reads.limits.backlog(self.call.as_ref());
        let mut rest = mem::replace(&mut self.rest, empty);
        let permit = rest.admit(rest.len() * COPIES).await?;
        Ok((rest.into_bytes().await?, permit))
    }

    async fn store_piece(&mut self, bytes: Bytes) -> Result<(), Error> {
        self.hasher
            .iter_mut()
            .for_each(|hasher| hasher.update(&bytes));
        let piece = Verified::of_within(bytes, self.key.space);
        self.pieces.push(piece.digest());
        if let Some(new) = &mut self.new_pieces {
            new.extend(self.values.demotions.new_among(&[piece.digest()]).await);
        }
        let stored = self
            .values
            .finder
            .store
            .put_leased(vec![piece], INITIAL_LEASE)
            .await;
        Ok(stored.into_iter().collect::<Result<(), _>>()?)
    }

    /// Fails if a full cluster has already evicted an early piece of this upload, so that the
    /// previous value is not replaced.
    async fn check_pieces(&self) -> Result<(), Error> {
        let finder = &self.values.finder;
        let is_purged = |piece: &Digest| {
            finder
                .settings
                .with_blob_purges(|purges| purges.contains(&piece.hash))
        };
        let pieces: Vec<_> = self
            .pieces
            .iter()
            .copied()
            .filter(|digest| !is_purged(digest))
            .collect();
        let lease = INITIAL_LEASE.min(finder.settings.lease());
        match self
            .values
            .reads
            .readable
            .check(&pieces, lease)
            .await?
            .absent()
        {
            None => Ok(()),
            Some(_) => {
                let reason =
                    "no space for the value: its first pieces were evicted during its upload";
                Err(weir_core::Error::Exhausted(reason.into()).into())
            }
        }
    }
}
