//! The key that signs the archive's backups, and what the cluster knows about the backups that
//! this key did not sign (docs/design/archive.md#signed-backups).

use std::{collections::BTreeMap, fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use super::Archive;
use crate::{ClusterState, history::Description};

/// Maximum number of former signing keys. Each takeover of the archive adds one, which is dropped
/// together with its last backup.
pub(crate) const MAX_FORMER_KEYS: usize = 64;

/// The maximum number of entries in [`Trust::unsigned`] and in [`Signing::rejected`]. Each of them
/// then takes 200 KB of state.
pub const MAX_NAMED_BACKUPS: usize = 1_000;

/// The maximum length of a backup's name. Weir's own names have about 70 bytes.
pub const MAX_BACKUP_NAME_BYTES: usize = 128;

/// The seed of an Ed25519 key. It is deliberately left out of `Debug` output.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SigningKey(#[serde(with = "serde_bytes")] pub [u8; 32]);

/// The SHA-256 of a public key, as 64 lower-case hexadecimal digits.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Fingerprint(String);

/// The keys and checksums that determine which backups are authentic. This contains no secrets, and
/// is saved in every backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Trust {
    /// The fingerprint of the key that signs new backups.
    pub signer: Fingerprint,
    /// Earlier keys, each with the highest sequence number for which it is valid.
    pub former: BTreeMap<Fingerprint, u64>,
    /// The checksums of backups that were written before the archive had a key, by name.
    pub unsigned: BTreeMap<String, String>,
    /// Unsigned backups up to this sequence number may still be missing from `unsigned`.
    pub unrecorded: Option<u64>,
}

/// The agreed state of the signing and checking of backups.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Signing {
    /// The private key of [`Trust::signer`]. A cluster that started from a backup has none until
    /// it takes the archive over.
    pub key: Option<SigningKey>,
    pub trust: Trust,
    /// The names of the backups that are damaged or not authentic, each with `true` once an
    /// operator has acknowledged that.
    pub rejected: BTreeMap<String, bool>,
    /// The revision of the last change. A change names the revision that it replaces.
    pub revision: u64,
}

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SigningKey(..)")
    }
}

impl From<[u8; 32]> for Fingerprint {
    fn from(hash: [u8; 32]) -> Self {
        Self(hash.map(|byte| format!("{byte:02x}")).concat())
    }
}

impl FromStr for Fingerprint {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim();
        if text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            Ok(Self(text.to_ascii_lowercase()))
        } else {
            Err("expected the 64 hexadecimal digits that `weir archive set` printed")
        }
    }
}

impl TryFrom<String> for Fingerprint {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Trust {
    /// Creates a trust configuration that accepts only backups signed by `signer`.
    #[must_use]
    pub fn only(signer: Fingerprint) -> Self {
        Self {
            signer,
            former: BTreeMap::new(),
            unsigned: BTreeMap::new(),
            unrecorded: None,
        }
    }

    /// Accepts a key for the backups up to a sequence number. At the limit, the oldest key is
    /// forgotten.
    pub fn add_former(&mut self, key: &Fingerprint, up_to: u64) {
        if *key == self.signer {
            return;
        }
        let last = self.former.entry(key.clone()).or_default();
        *last = up_to.max(*last);
        if self.former.len() > MAX_FORMER_KEYS
            && let Some((oldest, _)) = self.former.iter().min_by_key(|(_, last)| **last)
        {
            self.former.remove(&oldest.clone());
        }
    }

    /// Records the checksum of an unsigned backup, unless one is already recorded. Returns `false`
    /// if the list is full.
    pub fn add_unsigned(&mut self, name: &str, checksum: &str) -> bool {
        if self.unsigned.len() < MAX_NAMED_BACKUPS && !self.unsigned.contains_key(name) {
            self.unsigned.insert(name.into(), checksum.into());
        }
        self.unsigned.contains_key(name)
    }

    /// Adds the former keys and unsigned backups from `vouched`, the trust data saved in the backup
    /// with this sequence number.
    pub fn extend(&mut self, vouched: &Self, sequence: u64) {
        for (key, last) in &vouched.former {
            self.add_former(key, sequence.min(*last));
        }
        for (name, checksum) in &vouched.unsigned {
            self.add_unsigned(name, checksum);
        }
    }

    /// Fails if a limit is exceeded.
    pub fn check(&self) -> Result<(), String> {
        if self.former.len() > MAX_FORMER_KEYS {
            return Err(format!("there are more than {MAX_FORMER_KEYS} former keys"));
        }
        check_names(self.unsigned.keys())?;
        check_names(self.unsigned.values())
    }
}

impl Signing {
    /// Creates the state of a cluster that can verify backups but cannot sign them.
    #[must_use]
    pub fn without_key(trust: Trust) -> Self {
        Self {
            key: None,
            trust,
            rejected: BTreeMap::new(),
            revision: 0,
        }
    }

    /// Describes a change to this record for the history, unless it is only bookkeeping.
    pub(crate) fn description(&self, before: &ClusterState) -> Option<Description> {
        let text = |signing: &Self| {
            let signer = &signing.trust.signer;
            let altered = signing.unacknowledged().count();
            format!("fingerprint {signer}, {altered} altered backups")
        };
        let old = before.archive.as_ref()?.signing.as_ref().map(text);
        let old = old.unwrap_or_default();
        let new = text(self);
        let subject = "archive backups".into();
        (old != new).then_some(Description { subject, old, new })
    }

    /// Returns the names of the rejected backups that no operator has acknowledged.
    pub fn unacknowledged(&self) -> impl Iterator<Item = &String> {
        let rejected = self.rejected.iter();
        rejected.filter_map(|(name, is_acknowledged)| (!is_acknowledged).then_some(name))
    }
}

impl Archive {
    /// Returns the key with which this cluster signs backups, if it has one.
    #[must_use]
    pub fn signing_key(&self) -> Option<&SigningKey> {
        self.signing.as_ref()?.key.as_ref()
    }

    /// Applies [`ArchiveStep::ChangeSigning`](super::ArchiveStep::ChangeSigning).
    pub(super) fn change_signing(&mut self, mut new: Signing, revision: u64) -> Result<(), String> {
        if new.revision != self.signing.as_ref().map_or(0, |signing| signing.revision) {
            return Err("the record of the archive's keys has changed meanwhile; try again".into());
        }
        new.trust.check()?;
        check_names(new.rejected.keys())?;
        if let Some(old) = self.signing.take() {
            // The old key may have signed a backup since this change was proposed.
            new.trust.add_former(&old.trust.signer, self.history.last());
            new.key = new.key.or(old.key);
        }
        self.signing = Some(Signing { revision, ..new });
        Ok(())
    }
}

fn check_names<'a>(mut names: impl ExactSizeIterator<Item = &'a String>) -> Result<(), String> {
    if names.len() > MAX_NAMED_BACKUPS || names.any(|name| name.len() > MAX_BACKUP_NAME_BYTES) {
        return Err(format!(
            "expected at most {MAX_NAMED_BACKUPS} backups, with names and checksums of at most \
             {MAX_BACKUP_NAME_BYTES} bytes"
        ));
    }
    Ok(())
}
