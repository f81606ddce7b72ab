//! CRC-32C of each chunk of a blob, for records and files alike.

/// Checksums of the chunks of a blob that comes in pieces of any length.
pub(super) struct Checksums {
    chunk_bytes: usize,
    done: Vec<u32>,
    current: u32,
    filled: usize,
}

impl Checksums {
    pub(super) fn new(chunk_bytes: usize) -> Self {
        Self {
            chunk_bytes,
            done: Vec::new(),
            current: 0,
            filled: 0,
        }
    }

    pub(super) fn update(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let (piece, rest) = bytes.split_at(bytes.len().min(self.chunk_bytes - self.filled));
            self.current = crc32c::crc32c_append(self.current, piece);
            self.filled += piece.len();
            if self.filled == self.chunk_bytes {
                self.done.push(self.current);
                (self.current, self.filled) = (0, 0);
            }
            bytes = rest;
        }
    }

    pub(super) fn finish(mut self) -> Vec<u32> {
        if self.filled > 0 {
            self.done.push(self.current);
        }
        self.done
    }
}
