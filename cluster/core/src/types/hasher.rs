//! Hash functions of digests, for bytes that come in pieces.

use sha2::{Digest as _, Sha256};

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
            DigestFunction::Sha256 => State::Sha256(Sha256::new()),
            DigestFunction::Blake3 => State::Blake3(Box::default()),
        })
    }

    pub fn update(&mut self, bytes: &[u8]) {
        match &mut self.0 {
            State::Sha256(hasher) => hasher.update(bytes),
            State::Blake3(hasher) => drop(hasher.update(bytes)),
        }
    }

    #[must_use]
    pub fn finish(self) -> [u8; 32] {
        match self.0 {
            State::Sha256(hasher) => hasher.finalize().into(),
            State::Blake3(hasher) => hasher.finalize().into(),
        }
    }
}

impl DigestFunction {
    /// Hashes bytes.
    #[must_use]
    pub fn hash(self, bytes: &[u8]) -> [u8; 32] {
        match self {
            Self::Sha256 => Sha256::digest(bytes).into(),
            Self::Blake3 => blake3::hash(bytes).into(),
        }
    }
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
