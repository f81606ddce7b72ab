//! The hash functions of digests, for incremental hashing and for hashing many blobs in a batch.

pub use weir_hash::{Backend, DISABLE_VARIABLE};
use weir_hash::{Batch, Sha256, sha256};

use super::digest::DigestFunction;

/// An incremental hash computation.
pub struct Hasher(State);

enum State {
    Sha256(Sha256),
    // Boxed because the state takes about 2 KB.
    Blake3(Box<blake3::Hasher>),
}

impl Hasher {
    #[must_use]
    pub fn new(function: DigestFunction) -> Self {
        Self(match function {
            DigestFunction::Sha256 => State::Sha256(Sha256::default()),
            DigestFunction::Blake3 => State::Blake3(Box::default()),
        })
    }

    pub fn update(&mut self, bytes: &[u8]) {
        match &mut self.0 {
            State::Sha256(hasher) => hasher.update(bytes),
            State::Blake3(hasher) => drop(hasher.update(bytes)),
        }
    }

    /// Like [`Self::update`], but also advances the batch of [`hash_all`] if the processor can do
    /// both at no extra cost.
    pub(crate) fn update_beside(&mut self, bytes: &[u8], batch: &mut Batch<'_>) {
        match &mut self.0 {
            State::Sha256(hasher) => hasher.update_beside(bytes, batch),
            State::Blake3(_) => self.update(bytes),
        }
    }

    #[must_use]
    pub fn finish(self) -> [u8; 32] {
        match self.0 {
            State::Sha256(hasher) => hasher.finish(),
            State::Blake3(hasher) => hasher.finalize().into(),
        }
    }
}

impl DigestFunction {
    /// Returns the hash of `bytes`.
    #[must_use]
    pub fn hash(self, bytes: &[u8]) -> [u8; 32] {
        match self {
            Self::Sha256 => sha256(bytes),
            Self::Blake3 => blake3::hash(bytes).into(),
        }
    }
}

/// Hashes several messages as a batch, which is faster than one by one. The callback `first`
/// receives the SHA-256 batch beforehand, and may do part of its work.
pub(crate) fn hash_all(
    messages: &[(DigestFunction, &[u8])],
    first: impl FnOnce(&mut Batch<'_>),
) -> Vec<[u8; 32]> {
    let batched = messages
        .iter()
        .filter(|message| message.0 == DigestFunction::Sha256);
    let mut batch = Batch::new(&Vec::from_iter(batched.map(|(_, bytes)| *bytes)));
    first(&mut batch);
    let mut batched = batch.finish().into_iter();
    let hash = |(function, bytes): &(_, &[u8])| match function {
        DigestFunction::Sha256 => batched.next(),
        // BLAKE3 already uses all SIMD lanes for a single message.
        DigestFunction::Blake3 => Some(function.hash(bytes)),
    };
    messages.iter().map_while(hash).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_hash_as_the_whole() {
        let bytes = vec![7; 300_000];
        for function in DigestFunction::ALL {
            let mut hasher = Hasher::new(function);
            for piece in bytes.chunks(70_001) {
                hasher.update(piece);
            }
            assert_eq!(hasher.finish(), function.hash(&bytes));
            assert_eq!(function.hash(b""), function.hash_of_nothing());
        }
    }
}
