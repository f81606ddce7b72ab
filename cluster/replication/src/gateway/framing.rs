//! Pure splitting of a streamed upload into the parts that are sent to its owners.
//!
//! Stores need frames that start at multiples of [`FRAME_BYTES`], so compressible bytes are
//! buffered up to the next such boundary. Other bytes are passed on as they arrive.

use std::mem;

use bytes::Bytes;
use weir_core::blob::{FRAME_BYTES, Gathered, MIN_COMPRESSED_BYTES, may_shrink};

pub(super) enum Part {
    Plain(Bytes),
    /// A whole frame that is worth compressing.
    Frame(Bytes),
}

/// Splits an upload into plain parts and frames to compress. It buffers at most one frame's worth
/// of bytes, in `gathered` or in `frame`.
pub(super) struct Framing {
    is_compressing: bool,
    size: u64,
    offset: u64,
    gathered: Gathered,
    frame: Vec<u8>,
}

impl Framing {
    /// Creates the splitter for a blob of `size` bytes.
    pub(super) fn new(size: u64, is_compressing: bool) -> Self {
        Self {
            is_compressing: is_compressing && size >= MIN_COMPRESSED_BYTES as u64,
            size,
            offset: 0,
            gathered: Gathered::new(size),
            frame: Vec::new(),
        }
    }

    /// Adds the next piece of the upload, which must not extend past the end of the blob. Returns
    /// the parts that are ready to send.
    pub(super) fn add(&mut self, mut piece: Bytes) -> Vec<Part> {
        let mut parts = Vec::new();
        while !piece.is_empty() {
            let plain = self.plain_len(&piece);
            if plain > 0 {
                self.offset += plain as u64;
                parts.extend(self.gathered.add(piece.split_to(plain)).map(Part::Plain));
                continue;
            }
            let space = (FRAME_BYTES - self.frame.len()) as u64;
            let wanted = space.min(self.size - self.offset) as usize;
            let mut bytes = piece.split_to(wanted.min(piece.len()));
            self.offset += bytes.len() as u64;
            parts.extend(self.gathered.skip(bytes.len()).map(Part::Plain));
            let is_complete = bytes.len() == wanted;
            if !is_complete || !self.frame.is_empty() {
                self.frame.reserve_exact(wanted);
                self.frame.extend_from_slice(&bytes);
                if !is_complete {
                    break;
                }
                bytes = mem::take(&mut self.frame).into();
            }
            parts.push(if may_shrink(&bytes) {
                Part::Frame(bytes)
            } else {
                Part::Plain(bytes)
            });
        }
        parts
    }

    /// Returns the number of bytes at the start of `piece` that are not part of a compressed frame.
    fn plain_len(&self, piece: &[u8]) -> usize {
        if !self.frame.is_empty() {
            return 0;
        }
        let to_boundary = (self.offset.next_multiple_of(FRAME_BYTES as u64) - self.offset) as usize;
        match piece.get(to_boundary..) {
            Some(rest @ [_, ..]) if self.is_compressing && may_shrink(rest) => to_boundary,
            _ => piece.len(),
        }
    }
}

#[cfg(test)]
mod tests {
    use weir_core::testing::{frames::compressible, sample};

    use super::*;

    /// Returns the offset of each frame, after checking that the parts add up to the blob.
    fn frames_of(blob: &Bytes, piece_bytes: usize, is_compressing: bool) -> Vec<usize> {
        let mut framing = Framing::new(blob.len() as u64, is_compressing);
        let mut sent = Vec::new();
        let mut frames = Vec::new();
        let pieces = blob.chunks(piece_bytes).map(|chunk| blob.slice_ref(chunk));
        for part in pieces.flat_map(|piece| framing.add(piece)) {
            if let Part::Frame(bytes) = &part {
                assert_eq!(bytes.len(), FRAME_BYTES.min(blob.len() - sent.len()));
                frames.push(sent.len());
            }
            let (Part::Plain(bytes) | Part::Frame(bytes)) = part;
            sent.extend_from_slice(&bytes);
        }
        assert!(sent == *blob, "pieces of {piece_bytes}");
        frames
    }

    #[test]
    fn compressible_parts_become_aligned_frames_however_they_arrive() {
        let text = compressible(1, FRAME_BYTES);
        let noise = sample(2, 2 * FRAME_BYTES);
        let blob = Bytes::from([&text[..], &noise, &text, &text[..9_000]].concat());
        for piece_bytes in [100, 16_379, 200_000, FRAME_BYTES, FRAME_BYTES + 1, 1 << 20] {
            let expected = [0, 3 * FRAME_BYTES, 4 * FRAME_BYTES];
            assert_eq!(
                frames_of(&blob, piece_bytes, true),
                expected,
                "{piece_bytes}"
            );
            assert!(frames_of(&blob, piece_bytes, false).is_empty());
        }
    }

    #[test]
    fn random_bytes_are_passed_on_without_a_copy() {
        let blob = sample(1, 1 << 20);
        let parts = Framing::new(blob.len() as u64, true).add(blob.clone());
        assert!(
            matches!(&parts[..], [Part::Plain(it)] if it.as_ptr_range() == blob.as_ptr_range())
        );
    }
}
