//! Gathering of the small pieces of an upload.
//!
//! Clients send as little as 16 KiB a message. Each piece that is passed on costs a message
//! between nodes or a switch of threads, and keeps the whole message alive in which it came.

use std::mem;

use bytes::Bytes;

/// Pieces below this are copied together.
const GATHER_BYTES: usize = 256 << 10;

/// Small pieces that were not passed on yet.
#[derive(Default)]
pub struct Gathered(Vec<u8>);

impl Gathered {
    /// Takes the next piece, and returns what is to be passed on now, in order. After the last
    /// piece nothing is left here.
    pub fn add(&mut self, mut piece: Bytes, is_last: bool) -> impl Iterator<Item = Bytes> + use<> {
        let is_small = piece.len() < GATHER_BYTES && !is_last;
        if is_small {
            self.0.extend_from_slice(&mem::take(&mut piece));
        }
        let before = match is_small && self.0.len() < GATHER_BYTES {
            true => Bytes::new(),
            false => mem::take(&mut self.0).into(),
        };
        [before, piece]
            .into_iter()
            .filter(|bytes| !bytes.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::sample;

    #[test]
    fn bytes_keep_their_order_in_fewer_pieces() {
        let whole = sample(1, 3 * GATHER_BYTES);
        let (mut rest, mut gathered, mut passed) = (whole.clone(), Gathered::default(), Vec::new());
        for len in [
            1,
            0,
            GATHER_BYTES - 1,
            5,
            GATHER_BYTES,
            7,
            GATHER_BYTES - 12,
        ] {
            passed.extend(gathered.add(rest.split_to(len), rest.is_empty()));
        }
        assert_eq!(passed.len(), 5);
        assert!(passed.concat() == whole);
    }
}
