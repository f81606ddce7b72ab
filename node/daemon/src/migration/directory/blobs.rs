//! Copies all blobs into a new store, and verifies the copies.

use std::{fs::File, io::Read, path::Path, sync::Arc};

use anyhow::Context;
use futures::TryStreamExt;
use tracing::{info, warn};
use weir_core::{
    Digest, Error,
    blob::{Held, Inventory, Put, SMALL_BLOB_BYTES, STREAM_BUFFER_BYTES, Stage, Verified},
    disk::RealDisk,
};
use weir_store::{Capacity, Durability, LocalStore, StoreConfig};

use super::progress::Progress;
use crate::migration::format1::blobs::{Segment, Store};

/// Maximum number of small blobs written with one sync.
const WRITE_BATCH: usize = 4_096;
/// Maximum number of blobs read in one batch. Each small blob may take 1 MiB of memory.
const READ_BATCH: usize = 64;

/// Returns the space that a new store needs to hold all blobs of `old` without evicting any. The
/// margin is needed because the new store starts evicting at 15/16 of its limit, keeps spare
/// segments, and has larger headers and a checkpoint.
pub(super) fn needed_bytes(old: &Store, config: &StoreConfig) -> u64 {
    old.bytes + old.bytes / 8 + 256 * old.indexed_blobs() + 4 * config.segment_bytes
}

/// Copies the intact blobs of `old` that are missing from the store in `dir`, preserving their time
/// of last use. Then reopens that store and verifies the hash of each blob.
pub(super) async fn copy(old: &Store, dir: &Path, config: &StoreConfig) -> anyhow::Result<()> {
    // Blobs beyond the configured capacity are evicted later, once the running node knows their
    // leases.
    let config = StoreConfig {
        capacity: Capacity::Percent(95),
        durability: Durability::Fsync,
        ..config.clone()
    };
    let open = || LocalStore::open(config.clone(), Arc::new(RealDisk::new(dir)));
    let mut copier = Copier {
        old,
        new: open()?,
        copied: Vec::new(),
        damaged: 0,
        progress: Progress::new("copying the bytes of blobs", Some(old.bytes)),
    };
    let failed = |path: &Path| format!("cannot copy {}", path.display());
    for path in &old.segments {
        copier.segment(path).await.with_context(|| failed(path))?;
    }
    for (digest, path) in &old.files {
        let copied = copier.file(*digest, path).await;
        copied.with_context(|| failed(path))?;
    }
    let Copier {
        new,
        copied,
        damaged,
        ..
    } = copier;
    new.close();
    drop(new);
    if damaged > 0 {
        warn!(
            damaged,
            "damaged or unfinished blobs are skipped; repair fetches those that other nodes have"
        );
    }

    let new = open()?;
    let verified = verify(&new, &copied).await;
    new.close();
    verified
        .context("the new blob store failed its verification; check the disk, and start again")?;
    info!(
        blobs = new.report().blobs,
        "the blobs are copied and verified"
    );
    Ok(())
}

struct Copier<'a> {
    old: &'a Store,
    new: Arc<LocalStore>,
    copied: Vec<Digest>,
    damaged: u64,
    progress: Progress,
}

impl Copier<'_> {
    async fn segment(&mut self, path: &Path) -> anyhow::Result<()> {
        let mut segment = Segment::open(path)?;
        while let Some(records) = segment.read()? {
            for blobs in records.intact.chunks(WRITE_BATCH) {
                let held = |blob: &Verified| (blob.clone(), self.held(blob.digest()));
                let results = self.new.adopt_batch(blobs.iter().map(held).collect()).await;
                results.into_iter().collect::<Result<(), _>>()?;
                self.copied.extend(blobs.iter().map(Verified::digest));
            }
            self.damaged += records.damaged;
            self.progress.advance(records.bytes);
        }
        Ok(())
    }

    async fn file(&mut self, digest: Digest, path: &Path) -> anyhow::Result<()> {
        let Put::Upload(mut upload) = self.new.adopt(self.held(digest)).await? else {
            self.copied.push(digest);
            self.progress.advance(digest.size);
            return Ok(());
        };
        let mut file = File::open(path)?.take(digest.size);
        let result = loop {
            let mut block = Vec::with_capacity(STREAM_BUFFER_BYTES);
            match (&mut file)
                .take(STREAM_BUFFER_BYTES as u64)
                .read_to_end(&mut block)?
            {
                0 => break upload.commit().await,
                read => self.progress.advance(read as u64),
            }
            if let Err(error) = upload.write(block.into()).await {
                break Err(error);
            }
        };
        match result {
            Ok(()) => self.copied.push(digest),
            Err(Error::Mismatch { .. }) => self.damaged += 1,
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    fn held(&self, digest: Digest) -> Held {
        Held {
            digest,
            idle_seconds: self.old.idle_seconds(&digest),
            lease_seconds: 0,
            pass: 0,
        }
    }
}

async fn verify(store: &LocalStore, digests: &[Digest]) -> Result<(), Error> {
    let total = digests.iter().map(|digest| digest.size).sum();
    let mut progress = Progress::new("verifying the bytes of blobs", Some(total));
    for batch in digests.chunks(READ_BATCH) {
        let is_small = |digest: &Digest| digest.size <= SMALL_BLOB_BYTES;
        let (small, large): (Vec<_>, Vec<_>) = batch.iter().copied().partition(is_small);
        for (digest, bytes) in small.iter().zip(store.read_batch(&small).await) {
            Verified::check(*digest, bytes?)?;
            progress.advance(digest.size);
        }
        for digest in large {
            let mut blocks = store.read(digest).await?;
            let mut stage = Stage::new(digest);
            while let Some(block) = blocks.try_next().await? {
                stage.update(&block)?;
                progress.advance(block.len() as u64);
            }
            stage.finish()?;
        }
        // Reads from the page cache never yield, so yield explicitly to let signals be handled.
        tokio::task::yield_now().await;
    }
    Ok(())
}
