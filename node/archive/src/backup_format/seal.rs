//! The signature in the last line of a backup.
//!
//! It covers the checksum of all other lines and the name of the object, so a backup can be neither
//! edited nor passed off as a newer one.

use anyhow::anyhow;
use aws_lc_rs::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use base64::{Engine, prelude::BASE64_STANDARD};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use weir_metadata::archive::signing::{Fingerprint, MAX_BACKUP_NAME_BYTES, SigningKey};

#[derive(Serialize, Deserialize)]
pub(super) struct Signature {
    /// The name of the object in the bucket; empty for a file of `weir backup`.
    name: String,
    /// The public key and the signature, in Base64.
    key: String,
    ed25519: String,
}

/// The result of checking the signature in the last line of an undamaged backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Seal {
    Signed {
        signer: Fingerprint,
        name: String,
    },
    /// The backup has the older format, which has no signatures.
    Unsigned {
        checksum: String,
    },
    /// The format supports signatures, but this backup has none. This is normal for a file from a
    /// cluster without an archive, but never for an object in a bucket.
    Absent,
    /// The signature does not match the content.
    Broken,
}

impl Signature {
    pub(super) fn new(key: &SigningKey, name: &str, checksum: &str) -> anyhow::Result<Self> {
        let pair = key_pair(key)?;
        Ok(Self {
            name: name.to_owned(),
            key: BASE64_STANDARD.encode(pair.public_key()),
            ed25519: BASE64_STANDARD.encode(pair.sign(&message(name, checksum))),
        })
    }

    pub(super) fn verify(self, checksum: &str) -> Seal {
        let decoded = [&self.key, &self.ed25519].map(|text| BASE64_STANDARD.decode(text));
        let [Ok(key), Ok(signature)] = decoded else {
            return Seal::Broken;
        };
        let public = UnparsedPublicKey::new(&ED25519, &key);
        match public.verify(&message(&self.name, checksum), &signature) {
            Ok(()) if self.name.len() <= MAX_BACKUP_NAME_BYTES => Seal::Signed {
                signer: fingerprint(&key),
                name: self.name,
            },
            _ => Seal::Broken,
        }
    }
}

/// Generates a key, and returns it with its fingerprint.
pub(crate) fn generate_key() -> anyhow::Result<(SigningKey, Fingerprint)> {
    let mut key = SigningKey([0; 32]);
    aws_lc_rs::rand::fill(&mut key.0).map_err(|_| anyhow!("cannot generate a signing key"))?;
    let fingerprint = fingerprint(key_pair(&key)?.public_key().as_ref());
    Ok((key, fingerprint))
}

fn key_pair(key: &SigningKey) -> anyhow::Result<Ed25519KeyPair> {
    Ed25519KeyPair::from_seed_unchecked(&key.0).map_err(|_| anyhow!("the signing key is invalid"))
}

fn fingerprint(public_key: &[u8]) -> Fingerprint {
    <[u8; 32]>::from(Sha256::digest(public_key)).into()
}

fn message(name: &str, checksum: &str) -> Vec<u8> {
    format!("weir backup\0{checksum}\0{name}").into_bytes()
}
