//! Hash functions of digests: for bytes that come in pieces, and for many blobs at once.

pub use weir_hash::{Backend, DISABLE_VARIABLE};
use weir_hash::{Batch, Sha256, sha256};

use super::digest::DigestFunction;

/// Hash of bytes that is being computed.
pub struct Hasher(State);

enum State {
    Sha256(Sha256),
    // It has some 2 KB.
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

    /// As [`Self::update`], and works on the batch of [`hash_all`] where that costs no time.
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
    /// Hashes bytes.
    #[must_use]
    pub fn hash(self, bytes: &[u8]) -> [u8; 32] {
        match self {
            Self::Sha256 => sha256(bytes),
            Self::Blake3 => blake3::hash(bytes).into(),
        }
    }
}

/// Hashes messages together, which is faster than one by one. `first` may begin that work.
pub(crate) fn hash_all(
    messages: &[(DigestFunction, &[u8])],
    first: impl FnOnce(&mut Batch<'_>),
) -> Vec<[u8; 32]> {
    let batched = messages.iter().filter(|it| it.0 == DigestFunction::Sha256);
    let mut batch = Batch::new(&Vec::from_iter(batched.map(|(_, bytes)| *bytes)));
    first(&mut batch);
    let mut batched = batch.finish().into_iter();
    let hash = |(function, bytes): &(_, &[u8])| match function {
        DigestFunction::Sha256 => batched.next(),
        // It uses all lanes for one message.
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
