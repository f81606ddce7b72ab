//! Coalescing of the small pieces of an upload into larger buffers.
//!
//! Clients send as little as 16 KiB per message or frame. Forwarding a piece costs a message
//! between nodes or a thread switch, and keeps alive the whole buffer in which the piece arrived.
//! Large pieces are forwarded without copying.

use std::mem;

use bytes::Bytes;

/// Pieces smaller than this are copied into a shared buffer.
const SMALL_PIECE_BYTES: usize = 128 << 10;

/// Maximum size of the buffer in which small pieces are coalesced.
const MAX_BUFFERED_BYTES: usize = 2 * SMALL_PIECE_BYTES;

/// Once more than this many bytes are buffered, the buffer's full capacity is allocated in one
/// step. A smaller amount is usually the end of a message that did not fit into its frame, and is
/// followed by a large piece.
const PREALLOCATE_ABOVE_BYTES: usize = 4 << 10;

/// A buffer of small upload pieces that have not been forwarded yet.
pub struct Gathered {
    copied: Vec<u8>,
    /// Number of bytes of the blob that have not arrived yet.
    left: u64,
}

impl Gathered {
    /// Creates an empty buffer for the upload of a blob of `size` bytes.
    #[must_use]
    pub fn new(size: u64) -> Self {
        Self {
            copied: Vec::new(),
            left: size,
        }
    }

    /// Adds the next piece, and returns the buffers that are ready to be forwarded, in order.
    /// Nothing remains buffered after the last byte of the blob.
    pub fn add(&mut self, mut piece: Bytes) -> impl Iterator<Item = Bytes> + use<> {
        let remaining = usize::try_from(self.left).unwrap_or(usize::MAX);
        self.left = self.left.saturating_sub(piece.len() as u64);
        let is_small = piece.len() < SMALL_PIECE_BYTES && self.left > 0;
        let before = if is_small && self.copied.len() + piece.len() <= MAX_BUFFERED_BYTES {
            Bytes::new()
        } else {
            self.take()
        };
        if is_small {
            if self.copied.len() + piece.len() > PREALLOCATE_ABOVE_BYTES {
                let spare_capacity = MAX_BUFFERED_BYTES - self.copied.len();
                self.copied.reserve_exact(spare_capacity.min(remaining));
            }
            self.copied.extend_from_slice(&mem::take(&mut piece));
        }
        [before, piece]
            .into_iter()
            .filter(|bytes| !bytes.is_empty())
    }

    /// Accounts for `len` bytes that the caller forwards itself. Returns any buffered bytes, which
    /// must be forwarded first.
    pub fn skip(&mut self, len: usize) -> Option<Bytes> {
        self.left = self.left.saturating_sub(len as u64);
        Some(self.take()).filter(|bytes| !bytes.is_empty())
    }

    /// Removes and returns the buffered bytes, for example when an upload ends prematurely.
    pub fn take(&mut self) -> Bytes {
        mem::take(&mut self.copied).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::sample;

    fn pass(whole: &Bytes, lengths: impl IntoIterator<Item = usize>) -> Vec<Bytes> {
        let mut rest = whole.clone();
        let mut gathered = Gathered::new(whole.len() as u64);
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
        let whole = sample(1, 2 * SMALL_PIECE_BYTES + 20);
        let passed = pass(
            &whole,
            [1, 0, 4, SMALL_PIECE_BYTES, 7, SMALL_PIECE_BYTES, 8],
        );
        let is_slice = |piece: &Bytes| whole.as_ptr_range().contains(&piece.as_ptr());
        let slices: Vec<_> = passed.iter().map(is_slice).collect();
        assert_eq!(slices, [false, true, false, true, true]);
    }
}
