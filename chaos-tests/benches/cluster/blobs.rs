//! Test data, generated and hashed before anything is timed.

use std::{
    cell::RefCell,
    collections::HashMap,
    fs::{self, File},
    io::{Read, Seek},
    path::Path,
    rc::Rc,
    sync::OnceLock,
};

use anyhow::{Result, ensure};
use bytes::Bytes;
use weir_chaos_tests::{harness::random, workloads::load::content::Digest};

use crate::common::{
    KIB, MIB,
    blob::{Blob, files},
};

/// Maximum size of the sample of real files, in bytes.
const SAMPLE_BYTES: u64 = 128 << 20;

/// Distance in bytes between the serial numbers that are written into real data. It is the minimum
/// chunk size, so no chunk occurs twice.
const STAMP_INTERVAL: usize = 64 * KIB;

/// The bytes that sets of real data are cut from.
static SAMPLE: OnceLock<Vec<u8>> = OnceLock::new();

/// Blobs of one size. Sets with different seeds share neither blobs nor chunks.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Set {
    seed: u64,
    pub(super) count: usize,
    pub(super) size: usize,
    /// Whether the blobs are cut from real files. Otherwise they are random, and incompressible.
    pub(super) is_real: bool,
}

impl Set {
    pub(super) const fn new(seed: u64, count: usize, size: usize) -> Self {
        Self {
            seed,
            count,
            size,
            is_real: false,
        }
    }

    /// Returns a set of real data. Call `sample_files` before using its blobs.
    pub(super) const fn real(seed: u64, count: usize, size: usize) -> Self {
        Self {
            is_real: true,
            ..Self::new(seed, count, size)
        }
    }

    /// Generates the blobs on first use, and keeps them for all deployments and rounds.
    pub(super) fn blobs(self) -> Rc<[Blob]> {
        thread_local! {
            static GENERATED: RefCell<HashMap<Set, Rc<[Blob]>>> = RefCell::default();
        }
        let generate = || {
            let all = Bytes::from(self.bytes());
            let parts = all.chunks(self.size).map(|part| all.slice_ref(part));
            parts.map(Blob::new).collect()
        };
        GENERATED.with_borrow_mut(|sets| sets.entry(self).or_insert_with(generate).clone())
    }

    /// Returns the concatenation of all blobs.
    fn bytes(self) -> Vec<u8> {
        let length = self.count * self.size;
        if !self.is_real {
            return random::bytes(self.seed, length);
        }
        let sample = SAMPLE.get().expect("the files have been sampled");
        let mut bytes = sample.repeat(length.div_ceil(sample.len()));
        bytes.truncate(length);
        for (part, serial) in bytes.chunks_mut(STAMP_INTERVAL).zip(self.seed << 32..) {
            part[..8].copy_from_slice(&serial.to_le_bytes());
        }
        bytes
    }
}

/// Initializes the data of all real sets from the same fraction of each file below a directory.
pub(super) fn sample_files(directory: &Path) -> Result<()> {
    let files = files(directory)?;
    let sizes = files.iter().map(|file| Ok(fs::metadata(file)?.len()));
    let sizes: Vec<u64> = sizes.collect::<Result<_>>()?;
    let divisor = sizes.iter().sum::<u64>().div_ceil(SAMPLE_BYTES).max(1);
    let mut sample = Vec::new();
    for (file, size) in files.iter().zip(sizes) {
        let mut middle = File::open(file)?;
        middle.seek_relative(((size - size / divisor) / 2) as i64)?;
        middle.take(size / divisor).read_to_end(&mut sample)?;
    }
    ensure!(sample.len() >= MIB, "the files are too small");
    SAMPLE.get_or_init(|| sample);
    Ok(())
}

/// Returns a digest whose blob is never uploaded.
pub(super) fn absent(name: &str, number: usize) -> Digest {
    Digest::of(format!("{name} {number}").as_bytes())
}
