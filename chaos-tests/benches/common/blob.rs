//! Blobs that are hashed before anything is timed, and the files that real ones come from.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use anyhow::{Context, Result};
use bytes::Bytes;
use weir_chaos_tests::{harness::random, workloads::load::content::Digest};

#[derive(Clone)]
pub(crate) struct Blob {
    pub(crate) digest: Digest,
    pub(crate) data: Bytes,
}

impl Blob {
    pub(crate) fn new(data: Bytes) -> Self {
        let digest = Digest::of(&data);
        Self { digest, data }
    }

    /// Returns an incompressible blob that differs from those of all earlier calls.
    pub(crate) fn unique(length: usize) -> Self {
        static SEED: AtomicU64 = AtomicU64::new(0);
        Self::new(random::bytes(SEED.fetch_add(1, Relaxed), length).into())
    }

    pub(crate) fn read(file: &Path) -> Result<Self> {
        let data = fs::read(file).with_context(|| file.display().to_string())?;
        Ok(Self::new(data.into()))
    }
}

pub(crate) fn digests(blobs: &[Blob]) -> Vec<Digest> {
    blobs.iter().map(|blob| blob.digest).collect()
}

/// Returns the regular files below a directory, sorted by path.
pub(crate) fn files(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).with_context(|| directory.display().to_string())? {
        let entry = entry?;
        let kind = entry.file_type()?;
        if kind.is_dir() {
            found.extend(files(&entry.path())?);
        } else if kind.is_file() {
            found.push(entry.path());
        }
    }
    found.sort();
    Ok(found)
}
