//! Uploads of values, which are cut into pieces as they arrive.

use bytes::{Bytes, BytesMut};
use weir_core::{
    BlobHash, Digest,
    blob::{Verified, put_blob},
    types::digest,
};
use weir_proto::cluster::{ActionRecord, StoredHeader, Value};

use super::{Error, PIECE_BYTES, Values};

/// Largest value inside a record. All owners of a record send it to whoever asks for the newest,
/// while a piece is read from one.
const INLINE_BYTES: usize = 64 << 10;

/// A value that is being received. Nobody sees it before [`Self::commit`].
pub struct ValueUpload {
    values: Values,
    record: ActionRecord,
    key: BlobHash,
    size: u64,
    pieces: Vec<Digest>,
    /// The bytes that are in no piece yet.
    rest: BytesMut,
}

impl ValueUpload {
    pub(super) fn new(values: Values, key: BlobHash, record: ActionRecord) -> Self {
        Self {
            values,
            record,
            key,
            size: 0,
            pieces: Vec::new(),
            rest: BytesMut::new(),
        }
    }

    /// Takes the next bytes. Returns when at most one piece of them is in memory.
    pub async fn write(&mut self, mut data: Bytes) -> Result<(), Error> {
        self.size += data.len() as u64;
        self.values.check_size(self.size)?;
        while !data.is_empty() {
            let room = PIECE_BYTES - self.rest.len();
            self.rest
                .extend_from_slice(&data.split_to(room.min(data.len())));
            if self.rest.len() == PIECE_BYTES {
                self.store_piece().await?;
            }
        }
        Ok(())
    }

    /// Ends the upload; on OK the value is durable, and the newest. The caller limits `headers`
    /// to a few KiB.
    pub async fn commit(mut self, headers: Vec<StoredHeader>) -> Result<(), Error> {
        let is_small = self.pieces.is_empty() && self.rest.len() <= INLINE_BYTES;
        if !is_small && !self.rest.is_empty() {
            self.store_piece().await?;
        }
        self.record.value = Some(Value {
            size: self.size,
            content: self.rest.freeze(),
            pieces: digest::pack(&self.pieces).into(),
            removed: false,
            headers,
        });
        self.values.write(self.key, &self.record).await
    }

    async fn store_piece(&mut self) -> Result<(), Error> {
        let piece = Verified::of_within(self.rest.split().freeze(), self.key.space);
        let stored = put_blob(&*self.values.finder.store, piece).await?;
        self.pieces.push(stored);
        Ok(())
    }
}
