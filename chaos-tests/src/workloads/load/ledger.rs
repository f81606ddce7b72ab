//! Ledger of acknowledged writes, kept outside the cluster.
//!
//! The ledger is append-only, so its length identifies everything that was acknowledged up to a
//! moment. A test reads the length before it cuts the power. Only the entries up to that length
//! must survive, and later ones may or may not.

use std::{collections::HashSet, fs::File, io::Write, path::Path, sync::Arc};

use anyhow::{Context, Result};
use parking_lot::Mutex;

use super::content::Digest;

/// One acknowledgement from a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    /// Time of the response, in microseconds on the run's clock.
    pub at: u64,
    /// The node that acknowledged the write.
    pub node: u16,
    pub what: Acknowledged,
}

/// An acknowledged write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Acknowledged {
    /// The bytes are durable.
    Blob(Digest),
    /// All of the URIs point to this blob, or to one that was pushed later.
    Ref {
        key: u32,
        value: u64,
        uris: Vec<String>,
        blob: Digest,
    },
}

#[derive(Default)]
struct Inner {
    entries: Vec<Entry>,
    blobs: HashSet<Digest>,
    file: Option<File>,
}

/// Ledger of acknowledged writes. Clones share the same entries.
///
/// The blocking mutex is held while an entry is appended, including its write to the file.
#[derive(Clone, Default)]
pub struct Ledger(Arc<Mutex<Inner>>);

impl Ledger {
    /// Returns a ledger that also appends each entry as a line to a file, which remains if the test
    /// is killed.
    pub(crate) fn in_file(path: &Path) -> Result<Ledger> {
        let file = File::options()
            .create(true)
            .append(true)
            .open(path)
            .with_context(|| format!("cannot write {}", path.display()))?;
        let ledger = Ledger::default();
        ledger.0.lock().file = Some(file);
        Ok(ledger)
    }

    /// Records a blob, unless it is already in the ledger.
    pub fn blob(&self, at: u64, node: u16, digest: Digest) {
        let mut inner = self.0.lock();
        if inner.blobs.insert(digest) {
            let what = Acknowledged::Blob(digest);
            inner.record(Entry { at, node, what });
        }
    }

    /// Records the push of a ref.
    pub fn push(&self, entry: Entry) {
        self.0.lock().record(entry);
    }

    /// Returns the current number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.lock().entries.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the entries up to a length that was read earlier.
    #[must_use]
    pub fn first(&self, length: usize) -> Vec<Entry> {
        let inner = self.0.lock();
        inner.entries[..length.min(inner.entries.len())].to_vec()
    }

    /// Returns a copy of all entries.
    #[must_use]
    pub fn entries(&self) -> Vec<Entry> {
        self.0.lock().entries.clone()
    }

    /// Returns the number of acknowledged ref pushes.
    #[must_use]
    pub fn refs(&self) -> usize {
        let inner = self.0.lock();
        let is_ref = |entry: &&Entry| matches!(entry.what, Acknowledged::Ref { .. });
        inner.entries.iter().filter(is_ref).count()
    }

    /// Returns the blob that an arbitrary `number` selects, or `None` if there is no blob yet.
    #[must_use]
    pub(crate) fn pick_blob(&self, number: u64) -> Option<Digest> {
        let inner = self.0.lock();
        let count = inner.entries.len();
        let from = number.checked_rem(count as u64)? as usize;
        let entries = inner.entries[from..].iter().chain(&inner.entries[..from]);
        entries
            .filter_map(|entry| match entry.what {
                Acknowledged::Blob(digest) => Some(digest),
                Acknowledged::Ref { .. } => None,
            })
            .next()
    }
}

impl Inner {
    fn record(&mut self, entry: Entry) {
        if let Some(file) = &mut self.file {
            let Entry { at, node, what } = &entry;
            let line = match what {
                Acknowledged::Blob(digest) => format!("{at} {node} blob {digest}\n"),
                Acknowledged::Ref { uris, blob, .. } => {
                    format!("{at} {node} ref {blob} {}\n", uris.join(" "))
                }
            };
            // The file is only for debugging. The checkers read the entries in memory.
            let _ = file.write_all(line.as_bytes());
        }
        self.entries.push(entry);
    }
}

/// Returns the digests of the blob entries.
#[must_use]
pub fn blobs(entries: &[Entry]) -> Vec<Digest> {
    let blob = |entry: &Entry| match entry.what {
        Acknowledged::Blob(digest) => Some(digest),
        Acknowledged::Ref { .. } => None,
    };
    entries.iter().filter_map(blob).collect()
}
