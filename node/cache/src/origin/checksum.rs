//! Checksums in the Subresource Integrity format: entries such as `sha256-BASE64`, separated by
//! whitespace.

use aws_lc_rs::digest::{self, Context};
use base64::{Engine, engine::general_purpose::STANDARD_NO_PAD};
use weir_core::{Digest, DigestFunction, types::hasher::Hasher};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
enum Algorithm {
    /// A digest function that the CAS also uses to address blobs.
    Cas(DigestFunction),
    Sha1,
    Sha384,
    Sha512,
}

/// One or more hashes, sorted. A file has to match any one of them.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Checksums(Vec<(Algorithm, Vec<u8>)>);

impl Checksums {
    /// Parses a list of checksums. Skips unknown algorithms and malformed hashes, as the standard
    /// requires, and returns `None` if nothing is left.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut hashes: Vec<_> = text.split_whitespace().filter_map(parse_hash).collect();
        hashes.sort();
        (!hashes.is_empty()).then_some(Self(hashes))
    }

    /// Returns the hashes that use this digest function, and can therefore address a blob.
    pub(crate) fn by(&self, function: DigestFunction) -> Vec<[u8; 32]> {
        let hashes = self
            .0
            .iter()
            .filter(|pair| pair.0 == Algorithm::Cas(function));
        hashes
            .filter_map(|hash| hash.1[..].try_into().ok())
            .collect()
    }

    /// Returns whether a file matches, or `None` if its digest is not enough to decide.
    pub(crate) fn match_digest(&self, file: Digest) -> Option<bool> {
        let own = Algorithm::Cas(file.space.function);
        let matches = self.contains(own, &file.hash);
        (matches || self.0.iter().all(|pair| pair.0 == own)).then_some(matches)
    }

    pub(crate) fn fingerprint(&self) -> [u8; 32] {
        Digest::of(format!("{:?}", self.0).as_bytes()).hash
    }

    fn contains(&self, algorithm: Algorithm, hash: &[u8]) -> bool {
        self.0
            .iter()
            .any(|pair| pair.0 == algorithm && pair.1 == hash)
    }
}

fn parse_hash(text: &str) -> Option<(Algorithm, Vec<u8>)> {
    let (name, rest) = text.split_once('-')?;
    let (algorithm, len) = match name.to_ascii_lowercase().as_str() {
        "sha256" => (Algorithm::Cas(DigestFunction::Sha256), 32),
        "blake3" => (Algorithm::Cas(DigestFunction::Blake3), 32),
        "sha1" => (Algorithm::Sha1, 20),
        "sha384" => (Algorithm::Sha384, 48),
        "sha512" => (Algorithm::Sha512, 64),
        _ => return None,
    };
    // Options follow a question mark; none is defined.
    let encoded = rest.split('?').next()?.trim_end_matches('=');
    let hash = STANDARD_NO_PAD.decode(encoded).ok()?;
    (hash.len() == len).then_some((algorithm, hash))
}

/// Incremental verifier of a file against its checksums.
pub(crate) struct Verifier {
    checksums: Checksums,
    /// Digest function of the file's own digest, which the caller computes anyway.
    function: DigestFunction,
    others: Vec<(Algorithm, State)>,
}

enum State {
    Cas(Hasher),
    Other(Context),
}

impl Verifier {
    pub(crate) fn new(checksums: &Checksums, function: DigestFunction) -> Self {
        let mut algorithms: Vec<_> = checksums.0.iter().map(|pair| pair.0).collect();
        algorithms.dedup();
        algorithms.retain(|algorithm| *algorithm != Algorithm::Cas(function));
        let start = |algorithm| match algorithm {
            Algorithm::Cas(other) => State::Cas(Hasher::new(other)),
            Algorithm::Sha1 => State::Other(Context::new(&digest::SHA1_FOR_LEGACY_USE_ONLY)),
            Algorithm::Sha384 => State::Other(Context::new(&digest::SHA384)),
            Algorithm::Sha512 => State::Other(Context::new(&digest::SHA512)),
        };
        let others = algorithms
            .into_iter()
            .map(|algorithm| (algorithm, start(algorithm)))
            .collect();
        Self {
            checksums: checksums.clone(),
            function,
            others,
        }
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        for (_, state) in &mut self.others {
            match state {
                State::Cas(hasher) => hasher.update(bytes),
                State::Other(hasher) => hasher.update(bytes),
            }
        }
    }

    /// Returns `true` if the file matches one of the checksums. `hash` is the hash in the file's
    /// digest.
    pub(crate) fn matches(self, hash: &[u8; 32]) -> bool {
        let checksums = self.checksums;
        let matches = |(algorithm, state)| match state {
            State::Cas(hasher) => checksums.contains(algorithm, &hasher.finish()),
            State::Other(hasher) => checksums.contains(algorithm, hasher.finish().as_ref()),
        };
        checksums.contains(Algorithm::Cas(self.function), hash)
            || self.others.into_iter().any(matches)
    }
}

#[cfg(test)]
mod tests {
    use sha2::{Digest as _, Sha384, Sha512};

    use super::*;

    #[test]
    fn a_file_has_to_match_one_known_hash() {
        let sri = |name: &str, hash: &[u8]| format!("{name}-{}", STANDARD_NO_PAD.encode(hash));
        let sha256 = sri("sha256", &DigestFunction::Sha256.hash(b"file"));
        let wrong = sri("sha256", &[0; 32]);
        for (text, expected) in [
            (format!("{sha256}="), Some(true)),
            (format!(" {wrong}\n{sha256}=?option md5-AAAA"), Some(true)),
            (sri("SHA384", &Sha384::digest(b"file")), Some(true)),
            (sri("sha512", &Sha512::digest(b"file")), Some(true)),
            (
                sri("blake3", &DigestFunction::Blake3.hash(b"file")),
                Some(true),
            ),
            (sha256.replace("sha256", "blake3"), Some(false)),
            (sri("sha512", &[0; 64]), Some(false)),
            (wrong, Some(false)),
            (sri("sha256", &[0; 31]), None),
            ("sha1-lxxBndYJMxND3uEF//0PRgjcC/I=".into(), Some(true)),
            (sri("sha1", &[0; 20]), Some(false)),
            (sri("md5", &[0; 16]), None),
            (String::new(), None),
        ] {
            for function in DigestFunction::ALL {
                let matches = Checksums::parse(&text).map(|checksums| {
                    let mut verifier = Verifier::new(&checksums, function);
                    verifier.update(b"fi");
                    verifier.update(b"le");
                    verifier.matches(&function.hash(b"file"))
                });
                assert_eq!(matches, expected, "{text} in {function:?}");
            }
        }
    }
}
