//! Decides whether an undamaged backup is the one that its cluster wrote. Performs no I/O.

use serde::{Deserialize, Serialize};
use weir_core::types::printable::printable;
use weir_metadata::archive::{
    Archive,
    signing::{Fingerprint, Trust},
};

use crate::{backup_format::Seal, backups::Backup};

/// Checks backups against keys and checksums that come from outside the bucket. The default value
/// has none, and rejects only backups that are inconsistent in themselves.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Authenticator {
    pub(crate) trust: Option<Trust>,
    /// Last sequence number whose writer is known. Later backups may come from a successor cluster
    /// with an unknown key.
    known_up_to: Option<u64>,
}

/// The result for a backup that is not rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Accepted {
    Authentic,
    /// No key or checksum is available to check the backup against.
    Unchecked,
}

/// The reason why a backup is not authentic.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NotAuthentic {
    #[error("it was edited: its signature does not match its content")]
    Edited,
    #[error("it was edited: its checksum is not the one that the cluster recorded")]
    OtherChecksum,
    #[error("it is a copy of another backup, which was signed as \"{}\"", printable(.0))]
    Swapped(String),
    #[error("it has no signature")]
    Unsigned,
    #[error("it is signed by an unexpected key, with the fingerprint {0}")]
    OtherKey(Fingerprint),
}

impl Authenticator {
    /// Creates an authenticator that trusts only the key with this fingerprint, which an operator
    /// has saved.
    pub fn of_fingerprint(fingerprint: Fingerprint) -> Self {
        Self {
            trust: Some(Trust::only(fingerprint)),
            known_up_to: None,
        }
    }

    /// Creates the authenticator of a cluster with this archive. Only a cluster that owns the
    /// archive and has a signing key knows who may write new backups.
    pub fn of_cluster(archive: &Archive, is_owner: bool) -> Self {
        let is_writer = is_owner && archive.signing_key().is_some();
        Self {
            trust: archive
                .signing
                .as_ref()
                .map(|signing| signing.trust.clone()),
            known_up_to: (!is_writer).then(|| archive.history.last()),
        }
    }

    /// Checks the seal of a backup. `object` is the backup's entry in the bucket, or `None` for a
    /// local file.
    pub fn check(&self, object: Option<&Backup>, seal: &Seal) -> Result<Accepted, NotAuthentic> {
        match (seal, object) {
            (Seal::Broken, _) => return Err(NotAuthentic::Edited),
            (Seal::Absent, Some(_)) => return Err(NotAuthentic::Unsigned),
            (Seal::Signed { name, .. }, Some(object)) if *name != object.name => {
                return Err(NotAuthentic::Swapped(name.clone()));
            }
            _ => {}
        }
        let Some(trust) = &self.trust else {
            return Ok(Accepted::Unchecked);
        };
        let sequence = object.map(|backup| backup.id.sequence);
        let is_up_to = |last: Option<u64>| sequence.is_some() && sequence <= last;
        let recorded = object.and_then(|backup| trust.unsigned.get(&backup.name));
        match (seal, recorded) {
            (Seal::Unsigned { checksum }, Some(recorded)) if checksum == recorded => {
                Ok(Accepted::Authentic)
            }
            (_, Some(_)) => Err(NotAuthentic::OtherChecksum),
            (Seal::Signed { signer, .. }, _)
                if *signer == trust.signer || is_up_to(trust.former.get(signer).copied()) =>
            {
                Ok(Accepted::Authentic)
            }
            (Seal::Unsigned { .. }, _) if is_up_to(trust.unrecorded) => Ok(Accepted::Unchecked),
            _ if self.known_up_to.is_some() && sequence > self.known_up_to => {
                Ok(Accepted::Unchecked)
            }
            (Seal::Signed { signer, .. }, _) => Err(NotAuthentic::OtherKey(signer.clone())),
            _ => Err(NotAuthentic::Unsigned),
        }
    }

    /// If the backup is signed with the current key, extends the trust to the earlier backups that
    /// it vouches for, and returns `true`. A former key cannot vouch for others, because it may
    /// have leaked.
    pub fn learn_from(&mut self, backup: &Backup, seal: &Seal, vouched: Option<&Trust>) -> bool {
        match (&mut self.trust, seal, vouched) {
            (Some(trust), Seal::Signed { signer, name }, Some(vouched))
                if *signer == trust.signer && *name == backup.name =>
            {
                trust.extend(vouched, backup.id.sequence);
                true
            }
            _ => false,
        }
    }
}
