//! Writes blobs one after the other into an upload, with bounded memory.

use bytes::Bytes;
use futures::TryStreamExt;
use tokio::{sync::mpsc, task::yield_now};
use weir_core::{
    Digest, Error,
    blob::{BlobStore, ByteRange, SMALL_BLOB_BYTES, Upload},
};

/// Maximum total size of one batch of small chunks. One batch is read while the previous one is
/// written.
pub(super) const BATCH_BYTES: u64 = 4 << 20;

/// Maximum number of chunks in one batch.
const MAX_BATCH_CHUNKS: usize = 1_024;

/// Writes the bytes of `chunks` in order. It spawns nothing, so dropping it ends the reads.
pub(super) async fn write(
    store: &dyn BlobStore,
    chunks: &[Digest],
    upload: &mut dyn Upload,
) -> Result<(), Error> {
    let (sender, mut batches) = mpsc::channel::<Vec<Bytes>>(1);
    let writing = async move {
        while let Some(batch) = batches.recv().await {
            for buffer in batch.into_iter().filter(|buffer| !buffer.is_empty()) {
                upload.write(buffer).await?;
            }
            // With a warm store, none of the calls above may have to wait, and a cancelled call
            // would go unnoticed.
            yield_now().await;
        }
        Ok::<_, Error>(())
    };
    tokio::try_join!(read(store, chunks, sender), writing).map(drop)
}

async fn read(
    store: &dyn BlobStore,
    mut rest: &[Digest],
    sender: mpsc::Sender<Vec<Bytes>>,
) -> Result<(), Error> {
    let closed = || Error::Internal("a splice stopped writing without an error".into());
    while let Some(first) = rest.first() {
        if first.size > SMALL_BLOB_BYTES {
            let mut buffers = store.get(*first, ByteRange::ALL).await?;
            while let Some(buffer) = buffers.try_next().await? {
                sender.send(vec![buffer]).await.map_err(|_| closed())?;
            }
            rest = &rest[1..];
        } else {
            let batch = next_batch(rest);
            // Reserve the channel slot before reading, or a third batch would be in memory.
            let slot = sender.reserve().await.map_err(|_| closed())?;
            let buffers = store.get_batch(batch).await.into_iter();
            slot.send(buffers.collect::<Result<_, _>>()?);
            rest = &rest[batch.len()..];
        }
    }
    Ok(())
}

/// Returns the leading small chunks that fit into one batch.
fn next_batch(chunks: &[Digest]) -> &[Digest] {
    let mut bytes = 0;
    let fitting = chunks.iter().take(MAX_BATCH_CHUNKS).take_while(|chunk| {
        bytes += chunk.size;
        chunk.size <= SMALL_BLOB_BYTES && bytes <= BATCH_BYTES
    });
    &chunks[..fitting.count()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_ends_at_its_limits_and_before_a_large_chunk() {
        let batch = |sizes: &[u64]| {
            let chunk = |&size| Digest {
                size,
                ..Digest::EMPTY
            };
            next_batch(&Vec::from_iter(sizes.iter().map(chunk))).len()
        };
        assert_eq!(batch(&[SMALL_BLOB_BYTES; 9]), 4);
        assert_eq!(batch(&[1; 2_000]), MAX_BATCH_CHUNKS);
        assert_eq!(batch(&[0, 7, SMALL_BLOB_BYTES + 1, 7]), 2);
    }
}
