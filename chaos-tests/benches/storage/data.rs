//! Files of a corpus, and unique blobs of real or random bytes.

use std::{
    fs::{self, File},
    io::{Read, Seek},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use weir_chaos_tests::{harness::random, workloads::load::content::Digest};

use super::{KIB, MIB};

/// Size of the sample of real files.
const SAMPLE_BYTES: u64 = 128 << 20;

/// Distance between the serial numbers in a blob: the minimum chunk size, so no chunk repeats.
const STAMP_EVERY: usize = 64 * KIB;

/// The regular files below a directory, sorted by path.
pub(super) fn files(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).with_context(|| dir.display().to_string())? {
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

/// Reads a file as a blob.
pub(super) fn blob_of(file: &Path) -> Result<(Digest, Bytes)> {
    let data = fs::read(file).with_context(|| file.display().to_string())?;
    Ok((Digest::of(&data), data.into()))
}

/// An endless source of blobs that share neither a digest nor a chunk.
pub(super) struct Source {
    pub(super) name: &'static str,
    pub(super) sample: Vec<u8>,
    position: usize,
    stamps: u64,
}

impl Source {
    /// Samples the same share of each of these files.
    pub(super) fn real(files: &[PathBuf]) -> Result<Self> {
        let sizes = files.iter().map(|file| Ok(fs::metadata(file)?.len()));
        let sizes: Vec<u64> = sizes.collect::<Result<_>>()?;
        let every = sizes.iter().sum::<u64>().div_ceil(SAMPLE_BYTES).max(1);
        let mut sample = Vec::new();
        for (file, size) in files.iter().zip(sizes) {
            let mut part = File::open(file)?;
            part.seek_relative(((size - size / every) / 2) as i64)?;
            part.take(size / every).read_to_end(&mut sample)?;
        }
        ensure!(sample.len() >= MIB, "the files are too small");
        Ok(Self::new("real", sample))
    }

    pub(super) fn random() -> Self {
        Self::new("random", random::bytes(1, 16 * MIB))
    }

    fn new(name: &'static str, sample: Vec<u8>) -> Self {
        Self {
            name,
            sample,
            position: 0,
            stamps: 0,
        }
    }

    /// The next blob, whose size is a multiple of eight.
    pub(super) fn blob(&mut self, size: usize) -> (Digest, Bytes) {
        let mut data = Vec::with_capacity(size);
        while data.len() < size {
            let end = self.sample.len().min(self.position + size - data.len());
            data.extend_from_slice(&self.sample[self.position..end]);
            self.position = end % self.sample.len();
        }
        for part in data.chunks_mut(STAMP_EVERY) {
            self.stamps += 1;
            part[..8].copy_from_slice(&self.stamps.to_le_bytes());
        }
        (Digest::of(&data), data.into())
    }
}
