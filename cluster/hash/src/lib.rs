//! SHA-256 with the fastest code for the processor, chosen at run time
//! (docs/design/build.md#hashing).
//!
//! The rounds of one message depend on each other, and so leave most of a core idle. A [`Batch`]
//! hashes several messages in parallel, each in its own *lane*.
//!
//! This is a crate of its own so that it is optimised in every profile. For the same reason,
//! nothing public here is generic.

mod backend;
mod batch;
mod lanes;
mod stream;
#[cfg(test)]
mod tests;

pub use backend::{Backend, DISABLE_VARIABLE, UnknownPath};
pub use batch::Batch;
pub use stream::Sha256;

type Block = [u8; BLOCK_BYTES];
type State = [u32; 8];

const BLOCK_BYTES: usize = 64;

const INITIAL_STATE: State = [
    0x6a09e667, 0xbb67ae85, 0x3c6ef372, 0xa54ff53a, 0x510e527f, 0x9b05688c, 0x1f83d9ab, 0x5be0cd19,
];

/// Returns the SHA-256 hash of one message.
#[must_use]
pub fn sha256(message: &[u8]) -> [u8; 32] {
    Sha256::digest(Backend::selected(), message)
}

/// The final one or two blocks of a message: the trailing bytes that do not fill a block, followed
/// by the padding.
struct Tail {
    blocks: [Block; 2],
    count: usize,
}

impl Tail {
    fn new(rest: &[u8], message_bytes: u64) -> Self {
        let count = (rest.len() + 1 + size_of::<u64>()).div_ceil(BLOCK_BYTES);
        let mut blocks = [[0; BLOCK_BYTES]; 2];
        let bytes = blocks[..count].as_flattened_mut();
        bytes[..rest.len()].copy_from_slice(rest);
        bytes[rest.len()] = 0x80;
        let bits = message_bytes.wrapping_mul(8).to_be_bytes();
        bytes[count * BLOCK_BYTES - bits.len()..].copy_from_slice(&bits);
        Self { blocks, count }
    }

    fn blocks(&self) -> &[Block] {
        &self.blocks[..self.count]
    }
}

fn hash_of(state: &State) -> [u8; 32] {
    let mut hash = [0; 32];
    hash.copy_from_slice(state.map(u32::to_be_bytes).as_flattened());
    hash
}
