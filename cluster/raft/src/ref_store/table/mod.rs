//! Sorted table: an immutable file of keys and values, as a B+ tree that is written once.
//!
//! ```text
//!   blocks    leaves: key → value; above them: last key of a block → its handle
//!   head      arbitrary bytes supplied by the writer
//!   footer    handle of the root, handle of the head, levels:u8, "WrT1", crc32c:u32
//!
//!   handle    offset:u64 length:u32 crc32c:u32        little-endian
//! ```
//!
//! Opening a table only reads its footer, and no index is held in memory, so neither cost grows
//! with the number of keys. Every byte is verified when it is read. Damage is reported as an error
//! of kind [`io::ErrorKind::InvalidData`], never as a missing key.

mod block;
#[cfg(test)]
mod tests;
mod writer;

use std::{io, sync::Arc};

use block::Block;
use bytes::{Buf, BufMut};
use weir_core::disk::{DiskFile, read_exact_at};

pub(super) use writer::TableWriter;

const MAGIC: &[u8; 4] = b"WrT1";
const HANDLE_BYTES: usize = 16;
const FOOTER_BYTES: usize = 2 * HANDLE_BYTES + 1 + MAGIC.len() + 4;

/// An open sorted table. All methods block.
pub(crate) struct Table {
    file: Arc<dyn DiskFile>,
    root: Handle,
    head: Handle,
    /// Height of the tree: the number of blocks on the path from the root to a value.
    levels: u8,
}

/// Offset, length and checksum of a byte range in the table file.
#[derive(Clone, Copy)]
struct Handle {
    offset: u64,
    len: u32,
    crc: u32,
}

/// Iterates over a table's entries in ascending key order.
pub(super) struct Cursor<'a> {
    table: &'a Table,
    start_key: &'a [u8],
    /// The blocks on the path from the root to the current entry.
    path: Vec<Block>,
}

impl Table {
    pub(super) fn open(file: Arc<dyn DiskFile>) -> io::Result<Self> {
        let start = file.len()?.saturating_sub(FOOTER_BYTES as u64);
        let footer = read_exact_at(&*file, FOOTER_BYTES, start)?;
        let table = Self {
            file,
            root: Handle::decode(&footer)?,
            head: Handle::decode(&footer[HANDLE_BYTES..])?,
            levels: footer[2 * HANDLE_BYTES],
        };
        if table.footer() == footer {
            Ok(table)
        } else {
            Err(damaged("its footer is not valid"))
        }
    }

    /// Returns the size of the file.
    pub(super) fn bytes(&self) -> io::Result<u64> {
        self.file.len()
    }

    /// Returns the `head` bytes that were passed to [`TableWriter::finish`].
    pub(super) fn head(&self) -> io::Result<Vec<u8>> {
        self.read(self.head)
    }

    /// Returns a cursor over the entries whose keys are at least `start_key`.
    pub(super) fn seek<'a>(&'a self, start_key: &'a [u8]) -> io::Result<Cursor<'a>> {
        Ok(Cursor {
            table: self,
            start_key,
            path: vec![Block::new(self.read(self.root)?)],
        })
    }

    fn read(&self, Handle { offset, len, crc }: Handle) -> io::Result<Vec<u8>> {
        let bytes = read_exact_at(&*self.file, len as usize, offset)?;
        if crc32c::crc32c(&bytes) == crc {
            Ok(bytes)
        } else {
            Err(damaged(&format!("wrong checksum at offset {offset}")))
        }
    }

    fn footer(&self) -> Vec<u8> {
        let mut footer = [self.root.encode(), self.head.encode()].concat();
        footer.put_u8(self.levels);
        footer.put_slice(MAGIC);
        footer.put_u32_le(crc32c::crc32c(&footer));
        footer
    }
}

impl Cursor<'_> {
    /// Returns the next key and value, or `None` at the end of the table.
    pub(super) fn next(&mut self) -> io::Result<Option<(&[u8], &[u8])>> {
        loop {
            let is_leaf = self.path.len() >= self.table.levels.into();
            let Some(block) = self.path.last_mut() else {
                return Ok(None);
            };
            if !block.advance_to(self.start_key)? {
                self.path.pop();
            } else if is_leaf {
                return Ok(self.path.last().map(|leaf| (leaf.key(), leaf.value())));
            } else {
                let below = self.table.read(Handle::decode(block.value())?)?;
                self.path.push(Block::new(below));
            }
        }
    }
}

impl Handle {
    fn encode(self) -> [u8; HANDLE_BYTES] {
        let mut bytes = [0; HANDLE_BYTES];
        let mut rest = &mut bytes[..];
        rest.put_u64_le(self.offset);
        rest.put_u32_le(self.len);
        rest.put_u32_le(self.crc);
        bytes
    }

    fn decode(mut bytes: &[u8]) -> io::Result<Self> {
        if bytes.len() < HANDLE_BYTES {
            return Err(damaged("a handle is truncated"));
        }
        Ok(Self {
            offset: bytes.get_u64_le(),
            len: bytes.get_u32_le(),
            crc: bytes.get_u32_le(),
        })
    }
}

fn damaged(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("table of refs: {what}"))
}
