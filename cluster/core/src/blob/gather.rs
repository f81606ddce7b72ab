//! Gathering of the small pieces of an upload.
//!
//! Clients send as little as 16 KiB a message or frame. Each piece that is passed on costs a message
//! between nodes or a switch of threads, and keeps the whole buffer alive in which it came. Longer
//! pieces are passed on without a copy.

use std::mem;

use bytes::Bytes;

/// Pieces below this are copied together.
const COPIED_BYTES: usize = 128 << 10;

/// Most bytes of the pieces that are copied together.
const GATHER_BYTES: usize = 2 * COPIED_BYTES;

/// Bytes from which on memory for all of those is taken at once. Fewer are mostly the end of a
/// message that did not fit into its frame, with a long piece behind it.
const FEW_BYTES: usize = 4 << 10;

/// Small pieces that were not passed on yet.
pub struct Gathered {
    copied: Vec<u8>,
    /// Bytes of the blob that are still to come.
    left: u64,
}

impl Gathered {
    /// For a blob of `size` bytes.
    #[must_use]
    pub fn new(size: u64) -> Self {
        Self {
            copied: Vec::new(),
            left: size,
        }
    }

    /// Takes the next piece, and returns what is to be passed on now, in order. After the last
    /// byte of the blob nothing is left here.
    pub fn add(&mut self, mut piece: Bytes) -> impl Iterator<Item = Bytes> + use<> {
        let coming = usize::try_from(self.left).unwrap_or(usize::MAX);
        self.left = self.left.saturating_sub(piece.len() as u64);
        let is_small = piece.len() < COPIED_BYTES && self.left > 0;
        let before = match is_small && self.copied.len() + piece.len() <= GATHER_BYTES {
            true => Bytes::new(),
            false => self.take(),
        };
        if is_small {
            if self.copied.len() + piece.len() > FEW_BYTES {
                let room = GATHER_BYTES - self.copied.len();
                self.copied.reserve_exact(room.min(coming));
            }
            self.copied.extend_from_slice(&mem::take(&mut piece));
        }
        [before, piece]
            .into_iter()
            .filter(|bytes| !bytes.is_empty())
    }

    /// Counts bytes that the caller passes on itself, and returns what has to go before them.
    pub fn skip(&mut self, len: usize) -> Option<Bytes> {
        self.left = self.left.saturating_sub(len as u64);
        Some(self.take()).filter(|bytes| !bytes.is_empty())
    }

    /// Takes what is left here, of an upload that ends too early.
    pub fn take(&mut self) -> Bytes {
        mem::take(&mut self.copied).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::sample;

    fn pass(whole: &Bytes, lengths: impl IntoIterator<Item = usize>) -> Vec<Bytes> {
        let (mut rest, mut gathered) = (whole.clone(), Gathered::new(whole.len() as u64));
        let add = |len| gathered.add(rest.split_to(len));
        let passed: Vec<_> = lengths.into_iter().flat_map(add).collect();
        assert!(passed.concat() == *whole);
        passed
    }

    #[test]
    fn small_pieces_are_passed_on_together() {
        let passed = pass(&sample(1, 1 << 20), [16 << 10; 64]);
        let lengths: Vec<_> = passed.iter().map(|piece| piece.len() >> 10).collect();
        assert_eq!(lengths, [256, 256, 256, 240, 16]);
    }

    #[test]
    fn long_pieces_are_not_copied() {
        let whole = sample(1, 2 * COPIED_BYTES + 20);
        let passed = pass(&whole, [1, 0, 4, COPIED_BYTES, 7, COPIED_BYTES, 8]);
        let is_slice = |piece: &Bytes| whole.as_ptr_range().contains(&piece.as_ptr());
        let slices: Vec<_> = passed.iter().map(is_slice).collect();
        assert_eq!(slices, [false, true, false, true, true]);
    }
}
