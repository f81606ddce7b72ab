//! Resumable uploads: interrupted uploads are held for a short time, so that their client can
//! continue them.
//!
//! They are bounded by number, bytes and time ([`ApiConfig`]); the oldest is dropped first, which
//! leaves nothing behind in the store. The table is local to a node; `uploads` describes how a
//! client resumes through another node. Chunked uploads need no entry.

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{task::AbortHandle, time::sleep};
use weir_core::blob::Upload;
use weir_listener::config::ApiConfig;

/// The table of interrupted uploads, by full resource name.
pub(crate) struct ResumableUploads {
    ttl: Duration,
    max_uploads: usize,
    max_bytes: u64,
    // A blocking mutex: held for map operations only; uploads are dropped outside.
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    uploads: HashMap<String, Entry>,
    bytes: u64,
    /// Sequence number of the next entry. Older entries have smaller numbers.
    next: u64,
}

struct Entry {
    upload: Box<dyn Upload>,
    offset: u64,
    number: u64,
    _expiry: Expiry,
}

/// Handle of the task that drops an upload when it expires. Dropping the handle aborts the task.
struct Expiry(AbortHandle);

impl Drop for Expiry {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl ResumableUploads {
    pub(crate) fn new(config: &ApiConfig) -> Arc<Self> {
        Arc::new(Self {
            ttl: config.resume(),
            max_uploads: config.resume_uploads,
            max_bytes: config.resume_bytes,
            table: Mutex::default(),
        })
    }

    /// Holds an interrupted upload, of which `offset` bytes were accepted, so that it can be
    /// resumed.
    pub(crate) fn keep(self: &Arc<Self>, name: String, upload: Box<dyn Upload>, offset: u64) {
        if offset > self.max_bytes || self.max_uploads == 0 {
            return;
        }
        let mut dropped = Vec::new();
        let mut table = self.table.lock();
        dropped.extend(table.remove(&name));
        while table.uploads.len() >= self.max_uploads || table.bytes + offset > self.max_bytes {
            let oldest = table.uploads.iter().min_by_key(|(_, entry)| entry.number);
            let Some(oldest) = oldest.map(|(name, _)| name.clone()) else {
                break;
            };
            dropped.extend(table.remove(&oldest));
        }
        let number = table.next;
        table.next += 1;
        table.bytes += offset;
        let resumable = Arc::downgrade(self);
        let key = name.clone();
        let keep = self.ttl;
        let expiry = tokio::spawn(async move {
            sleep(keep).await;
            if let Some(resumable) = resumable.upgrade() {
                resumable.expire(&key, number);
            }
        });
        let entry = Entry {
            upload,
            offset,
            number,
            _expiry: Expiry(expiry.abort_handle()),
        };
        table.uploads.insert(name, entry);
        drop(table);
        drop(dropped);
    }

    /// Takes an upload out to resume it, if exactly `offset` bytes were accepted.
    pub(crate) fn take(&self, name: &str, offset: u64) -> Option<Box<dyn Upload>> {
        let mut table = self.table.lock();
        if table.uploads.get(name)?.offset != offset {
            return None;
        }
        table.remove(name).map(|entry| entry.upload)
    }

    /// Drops an interrupted upload, because its client is starting over.
    pub(crate) fn forget(&self, name: &str) {
        let entry = self.table.lock().remove(name);
        drop(entry);
    }

    /// Returns the number of accepted bytes of an interrupted upload, or 0 if this node does not
    /// hold it.
    pub(crate) fn offset(&self, name: &str) -> u64 {
        self.table
            .lock()
            .uploads
            .get(name)
            .map_or(0, |entry| entry.offset)
    }

    fn expire(&self, name: &str, number: u64) {
        let mut table = self.table.lock();
        let same = |entry: &Entry| entry.number == number;
        let entry = match table.uploads.get(name) {
            Some(entry) if same(entry) => table.remove(name),
            _ => None,
        };
        drop(table);
        drop(entry);
    }
}

impl Table {
    fn remove(&mut self, name: &str) -> Option<Entry> {
        let entry = self.uploads.remove(name)?;
        self.bytes -= entry.offset;
        Some(entry)
    }
}

#[cfg(test)]
mod tests {
    use weir_core::{
        Digest,
        blob::{BlobStore, Put},
        testing::MemoryStore,
    };

    use super::*;

    async fn upload() -> Box<dyn Upload> {
        match MemoryStore::new().put(Digest::of(b"some bytes")).await {
            Ok(Put::Upload(upload)) => upload,
            _ => panic!("an empty store has no blob"),
        }
    }

    fn resumable(uploads: usize, bytes: u64) -> Arc<ResumableUploads> {
        ResumableUploads::new(&ApiConfig {
            resume_seconds: 50,
            resume_uploads: uploads,
            resume_bytes: bytes,
            ..ApiConfig::default()
        })
    }

    #[tokio::test(start_paused = true)]
    async fn an_upload_is_taken_once_and_only_where_it_stands() {
        let resumable = resumable(4, 100);
        resumable.keep("a".into(), upload().await, 7);
        assert_eq!(resumable.offset("a"), 7);
        assert!(resumable.take("a", 6).is_none());
        assert!(resumable.take("b", 7).is_none());
        assert!(resumable.take("a", 7).is_some());
        assert!(resumable.take("a", 7).is_none());
        assert_eq!(resumable.offset("a"), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn number_bytes_and_time_are_bounded() {
        let resumable = resumable(2, 100);
        for name in ["a", "b", "c"] {
            resumable.keep(name.into(), upload().await, 10);
        }
        assert_eq!(
            ["a", "b", "c"].map(|name| resumable.offset(name)),
            [0, 10, 10]
        );
        resumable.keep("d".into(), upload().await, 95);
        assert_eq!(
            ["b", "c", "d"].map(|name| resumable.offset(name)),
            [0, 0, 95]
        );
        resumable.keep("e".into(), upload().await, 101);
        assert_eq!(resumable.offset("e"), 0);
        sleep(Duration::from_secs(49)).await;
        assert_eq!(resumable.offset("d"), 95);
        sleep(Duration::from_secs(2)).await;
        assert_eq!(resumable.offset("d"), 0);
        assert_eq!(resumable.table.lock().bytes, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn an_older_expiry_leaves_a_newer_upload_alone() {
        let resumable = resumable(2, 100);
        resumable.keep("a".into(), upload().await, 1);
        sleep(Duration::from_secs(30)).await;
        assert!(resumable.take("a", 1).is_some());
        resumable.keep("a".into(), upload().await, 2);
        sleep(Duration::from_secs(30)).await;
        assert_eq!(resumable.offset("a"), 2);
    }
}
