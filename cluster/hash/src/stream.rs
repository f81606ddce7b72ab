//! Incremental hashing of a single message.

use std::slice;

use aws_lc_rs::digest::{Context, SHA256};
use sha2::block_api::compress256;

use crate::{
    BLOCK_BYTES, Backend, Batch, Block, INITIAL_STATE, State, Tail, backend::SingleHasher, hash_of,
};

/// An incremental SHA-256 computation.
pub struct Sha256(Stream);

enum Stream {
    /// An implementation with accessible state, so that the message can share a kernel with a
    /// batch.
    Blocks(Blocks),
    AwsLc(Box<Context>),
}

struct Blocks {
    state: State,
    /// Holds the received bytes that do not yet fill a block.
    buffer: Block,
    received: u64,
}

impl Default for Sha256 {
    fn default() -> Self {
        Self::with(Backend::selected())
    }
}

impl Sha256 {
    #[must_use]
    pub fn with(backend: Backend) -> Self {
        Self(match backend.single {
            SingleHasher::Sha2 => Stream::Blocks(Blocks {
                state: INITIAL_STATE,
                buffer: [0; BLOCK_BYTES],
                received: 0,
            }),
            SingleHasher::AwsLc => Stream::AwsLc(Box::new(Context::new(&SHA256))),
        })
    }

    #[must_use]
    pub fn digest(backend: Backend, message: &[u8]) -> [u8; 32] {
        let mut stream = Self::with(backend);
        stream.update(message);
        stream.finish()
    }

    pub fn update(&mut self, bytes: &[u8]) {
        match &mut self.0 {
            Stream::Blocks(blocks) => blocks.update(bytes, compress256),
            Stream::AwsLc(context) => context.update(bytes),
        }
    }

    /// Like [`Self::update`], but also hashes as much of `batch` as the processor can in the same
    /// time.
    pub fn update_beside(&mut self, bytes: &[u8], batch: &mut Batch<'_>) {
        match &mut self.0 {
            Stream::Blocks(blocks) => {
                blocks.update(bytes, |state, block| batch.hash_alongside(state, block))
            }
            Stream::AwsLc(context) => context.update(bytes),
        }
    }

    #[must_use]
    pub fn finish(self) -> [u8; 32] {
        match self.0 {
            Stream::Blocks(mut blocks) => {
                let tail = Tail::new(&blocks.buffer[..blocks.buffered()], blocks.received);
                compress256(&mut blocks.state, tail.blocks());
                hash_of(&blocks.state)
            }
            Stream::AwsLc(context) => {
                let mut hash = [0; 32];
                hash.copy_from_slice(context.finish().as_ref());
                hash
            }
        }
    }
}

impl Blocks {
    fn buffered(&self) -> usize {
        (self.received % BLOCK_BYTES as u64) as usize
    }

    fn update(&mut self, mut bytes: &[u8], compress: impl FnOnce(&mut State, &[Block])) {
        let buffered = self.buffered();
        self.received += bytes.len() as u64;
        if buffered > 0 {
            let Some((head, rest)) = bytes.split_at_checked(BLOCK_BYTES - buffered) else {
                return self.buffer[buffered..][..bytes.len()].copy_from_slice(bytes);
            };
            self.buffer[buffered..].copy_from_slice(head);
            compress256(&mut self.state, slice::from_ref(&self.buffer));
            bytes = rest;
        }
        let (blocks, rest) = bytes.as_chunks();
        compress(&mut self.state, blocks);
        self.buffer[..rest.len()].copy_from_slice(rest);
    }
}
