//! Computes the CRC-32C of each block of a blob, for both records and files.

/// Computes the block checksums of a blob whose bytes arrive in pieces of any length.
pub(crate) struct Checksums {
    block_bytes: usize,
    done: Vec<u32>,
    current: u32,
    filled: usize,
}

impl Checksums {
    pub(super) fn new(block_bytes: usize) -> Self {
        Self {
            block_bytes,
            done: Vec::new(),
            current: 0,
            filled: 0,
        }
    }

    pub(crate) fn update(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let (piece, rest) = bytes.split_at(bytes.len().min(self.block_bytes - self.filled));
            self.current = crc32c::crc32c_append(self.current, piece);
            self.filled += piece.len();
            if self.filled == self.block_bytes {
                self.done.push(self.current);
                (self.current, self.filled) = (0, 0);
            }
            bytes = rest;
        }
    }

    /// Adds the checksum of one complete block of any length. No partial block may be pending.
    pub(super) fn add_block(&mut self, bytes: &[u8]) {
        debug_assert_eq!(self.filled, 0);
        self.done.push(crc32c::crc32c(bytes));
    }

    pub(super) fn finish(mut self) -> Vec<u32> {
        if self.filled > 0 {
            self.done.push(self.current);
        }
        self.done
    }
}
