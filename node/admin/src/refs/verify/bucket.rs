//! Reads archived blobs from the bucket, as the fetch of an evicted ref does.

use futures::TryStreamExt;
use weir_cache::sources::{BlobSource, SOURCE_BATCH_BYTES, SourceError};
use weir_core::{
    Digest,
    blob::{SMALL_BLOB_BYTES, Stage, batches_by_size},
};

/// Returns the blobs of which the archive has no intact copy. Fails if the bucket does not respond.
///
/// The archive's own verification would skip the copies that this node has read or written recently.
pub(super) async fn find_unreadable(
    archive: &dyn BlobSource,
    mut blobs: Vec<Digest>,
) -> Result<Vec<Digest>, SourceError> {
    blobs.retain(|blob| !blob.is_empty_blob());
    archive.sort(&mut blobs).await;
    let (small, large): (Vec<_>, Vec<_>) = blobs
        .into_iter()
        .partition(|blob| blob.size <= SMALL_BLOB_BYTES);
    let mut unreadable = Vec::new();
    let mut record = |blob, read| match read {
        Err(SourceError::NotFound(_)) => {
            unreadable.push(blob);
            Ok(())
        }
        read => read,
    };
    for batch in batches_by_size(&small, SOURCE_BATCH_BYTES) {
        // The archive hashes each entry that it reads, and a small blob is one entry.
        for (blob, read) in batch.iter().zip(archive.read_batch(batch).await) {
            record(*blob, read.map(drop))?;
        }
    }
    for blob in large {
        record(blob, read_large(archive, blob).await)?;
    }
    Ok(unreadable)
}

async fn read_large(archive: &dyn BlobSource, blob: Digest) -> Result<(), SourceError> {
    let mut bytes = archive.read(blob).await?;
    let mut stage = Stage::new(blob);
    let mismatch = |_| {
        archive.report_mismatch(blob);
        SourceError::NotFound(blob)
    };
    while let Some(buffer) = bytes.try_next().await? {
        stage.update(&buffer).map_err(mismatch)?;
        tokio::task::yield_now().await;
    }
    stage.finish().map(drop).map_err(mismatch)
}
