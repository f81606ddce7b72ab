//! A pool of reusable buffers for reads from the page cache.
//!
//! A new buffer has to be zeroed before it is read into, which costs as much as the read.

use std::{collections::VecDeque, mem, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;
use weir_core::memory;

/// Buffer sizes are multiples of this, so that a buffer can be reused for blobs of similar sizes.
/// Shorter reads allocate a new buffer.
const STEP_BYTES: usize = 32 << 10;

/// Maximum number of idle buffers in the pool. None is much larger than 1 MiB.
const IDLE_BUFFERS: usize = 32;

/// Maximum total size of the idle buffers in the pool.
const IDLE_BYTES: usize = 8 << 20;

/// The pool of idle buffers, with the most recently returned last. Clones share the pool.
// A blocking mutex, held only to take or add a buffer.
#[derive(Clone, Default)]
pub(crate) struct Buffers(Arc<Mutex<VecDeque<Vec<u8>>>>);

/// A buffer borrowed from the pool. It is returned when the last slice of it is dropped.
struct PooledBuffer {
    buffer: Vec<u8>,
    len: usize,
    pool: Buffers,
}

impl Buffers {
    /// Passes a buffer of `len` bytes to `fill` and returns it, or `None` if `fill` returns
    /// `false`. `fill` must overwrite the whole buffer, since it may still contain another blob.
    pub(super) fn read(&self, len: usize, fill: impl FnOnce(&mut [u8]) -> bool) -> Option<Bytes> {
        if len < STEP_BYTES {
            let mut bytes = vec![0; len];
            return fill(&mut bytes).then(|| bytes.into());
        }
        let size = len.next_multiple_of(STEP_BYTES);
        let mut idle = self.0.lock();
        let found = idle.iter().rposition(|buffer| buffer.len() == size);
        let buffer = found.and_then(|place| idle.remove(place));
        drop(idle);
        let mut pooled = PooledBuffer {
            buffer: buffer.unwrap_or_else(|| vec![0; size]),
            len,
            pool: self.clone(),
        };
        fill(&mut pooled.buffer[..len]).then(|| Bytes::from_owner(pooled))
    }
}

impl AsRef<[u8]> for PooledBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.buffer[..self.len]
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        let limit = memory::scaled(IDLE_BYTES).max(2 << 20);
        let mut idle = self.pool.0.lock();
        idle.push_back(mem::take(&mut self.buffer));
        while idle.len() > IDLE_BUFFERS || idle.iter().map(Vec::len).sum::<usize>() > limit {
            idle.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_is_used_again_only_after_its_last_slice_is_dropped() {
        let buffers = Buffers::default();
        let read = |len, byte| {
            let fill = |bytes: &mut [u8]| {
                bytes.fill(byte);
                true
            };
            buffers.read(len, fill).unwrap()
        };
        let first = read(100_000, 1).slice(..10);
        let address = first.as_ptr();
        let second = read(100_000, 2);
        assert_eq!((&first[..], second[0]), (&[1; 10][..], 2));
        drop(first);
        let third = read(99_000, 3);
        assert_eq!((third.as_ptr(), third.len()), (address, 99_000));

        drop([(); 20].map(|()| read(1 << 20, 4)));
        assert_eq!(buffers.0.lock().len(), IDLE_BYTES >> 20);
    }
}
