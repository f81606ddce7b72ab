//! Writes a sorted table. The tree is built bottom-up, with one block per level in memory.

use std::{io, mem, sync::Arc};

use weir_core::disk::DiskFile;

use super::{Handle, Table, block::BlockBuilder, damaged};
use crate::snapshot::SYNC_BYTES;

/// A sorted table that is being written. All methods block.
pub(crate) struct TableWriter {
    file: Arc<dyn DiskFile>,
    /// Number of bytes written to the file so far. The buffered bytes in `pending` follow them.
    written: u64,
    pending: Vec<u8>,
    /// The unfinished block of each level, starting with the leaves.
    levels: Vec<BlockBuilder>,
}

impl TableWriter {
    /// Starts writing a table to an empty file.
    pub(crate) fn new(file: Arc<dyn DiskFile>) -> Self {
        Self {
            file,
            written: 0,
            pending: Vec::new(),
            levels: vec![BlockBuilder::default()],
        }
    }

    /// Appends an entry. Fails if the key is empty or not greater than all previous keys.
    pub(crate) fn push(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        if key <= &self.levels[0].last_key[..] {
            return Err(damaged("keys are not in ascending order"));
        }
        self.push_at(0, key, value);
        if self.pending.len() as u64 >= SYNC_BYTES {
            self.flush()?;
        }
        Ok(())
    }

    /// Writes the remaining blocks, `head` and the footer, and syncs the file.
    pub(crate) fn finish(mut self, head: &[u8]) -> io::Result<Table> {
        let mut level = 0;
        while level + 1 < self.levels.len() {
            self.end_block(level);
            level += 1;
        }
        let root = mem::take(&mut self.levels[level]);
        let table = Table {
            file: Arc::clone(&self.file),
            root: self.append(&root.bytes),
            head: self.append(head),
            levels: self.levels.len() as u8,
        };
        self.pending.extend(table.footer());
        self.flush()?;
        Ok(table)
    }

    fn push_at(&mut self, level: usize, key: &[u8], value: &[u8]) {
        match self.levels.get(level) {
            None => self.levels.push(BlockBuilder::default()),
            Some(block) if block.is_full() => self.end_block(level),
            Some(_) => {}
        }
        self.levels[level].push(key, value);
    }

    fn end_block(&mut self, level: usize) {
        let block = mem::take(&mut self.levels[level]);
        let handle = self.append(&block.bytes);
        self.push_at(level + 1, &block.last_key, &handle.encode());
    }

    fn append(&mut self, bytes: &[u8]) -> Handle {
        let offset = self.written + self.pending.len() as u64;
        self.pending.extend_from_slice(bytes);
        let len = bytes.len() as u32;
        let crc = crc32c::crc32c(bytes);
        Handle { offset, len, crc }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.write_at(&self.pending, self.written)?;
        self.written += self.pending.len() as u64;
        self.pending.clear();
        self.file.sync()
    }
}
