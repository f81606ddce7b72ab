//! Saves what this node knows about the bucket, so that a restart costs neither a full backup nor
//! repeated reads. The file is only a cache: everything in it is checked against listings.

use std::{path::Path, sync::Arc};

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use weir_core::{
    background::Task,
    disk::{Disk, read_exact_at, replace_file},
    task::spawn_blocking,
};

use crate::{
    Archive,
    audit::Readings,
    backups::{Backup, Chain, Contents},
    checks::PackChecks,
};

const FILE: &str = "archive";

/// The checksum of the file covers this text, so that a file of another format is ignored.
const FORMAT: &str = "weir archive notes 1";

#[derive(Serialize, Deserialize)]
struct Notes {
    written: Option<(Backup, Arc<Contents>)>,
    chain: Chain,
    readings: Readings,
    packs: PackChecks,
}

/// Saves the notes whenever they have changed. Runs until the node stops.
pub(super) async fn run(archive: Arc<Archive>, directory: Arc<dyn Disk>, task: Task) {
    loop {
        archive.notes_changed.notified().await;
        let archive = Arc::clone(&archive);
        let directory = Arc::clone(&directory);
        let save = async { spawn_blocking(move || archive.save_notes(&*directory)).await? };
        if let Err(error) = task.run(save).await {
            tracing::debug!(%error, "cannot save what is known about the bucket");
        }
    }
}

impl Archive {
    pub(super) fn save_notes(&self, directory: &dyn Disk) -> anyhow::Result<()> {
        let packs = self.reader.checks.all();
        let cache = self.backup_cache.lock();
        let notes = Notes {
            written: cache.newest(),
            chain: cache.chain.clone(),
            readings: cache.readings.clone(),
            packs,
        };
        drop(cache);
        let mut bytes = rmp_serde::to_vec(&notes)?;
        bytes.extend(checksum(&bytes));
        Ok(replace_file(directory, Path::new(FILE), &bytes)?)
    }

    pub(super) fn load_notes(&self, directory: &dyn Disk) -> anyhow::Result<()> {
        let file = directory.open(Path::new(FILE))?;
        let bytes = read_exact_at(&*file, file.len()?.try_into()?, 0)?;
        let (body, sum) = bytes.split_last_chunk().context("the file is truncated")?;
        ensure!(
            checksum(body) == *sum,
            "the file is damaged, or has another format"
        );
        let Notes {
            written,
            chain,
            readings,
            packs,
        } = rmp_serde::from_slice(body)?;
        self.reader.checks.restore(packs);
        let mut cache = self.backup_cache.lock();
        (cache.written, cache.chain, cache.readings) = (written, chain, readings);
        cache.is_from_disk = true;
        Ok(())
    }
}

fn checksum(body: &[u8]) -> [u8; 32] {
    Sha256::new()
        .chain_update(FORMAT)
        .chain_update(body)
        .finalize()
        .into()
}
