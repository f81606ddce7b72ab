//! A certificate from the ACME CA with its private key, and its renewal schedule.

use std::ops::Range;

use anyhow::Context;
use rustls::sign::CertifiedKey;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use weir_net::pem::PemFile;
use x509_parser::parse_x509_certificate;

use super::{DAY, HOUR, MINUTE};
use crate::tls::{CertificateNames, expiry::earliest_expiry, identity::identity, provider};

/// The number of seconds between issuances that stays within Let's Encrypt's limit of five
/// certificates a week for one set of names.
pub(super) const ISSUANCE_INTERVAL: u64 = 2 * DAY;

/// A certificate from the CA. The derived ordering ranks the preferred certificate higher. Release
/// 1.2.0 drops the fields that it does not know, so their defaults must compare lowest.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "Stored")]
pub(super) struct Certificate {
    /// `false` if the certificate was obtained under an earlier `Scope`. It is then served only
    /// until it is replaced.
    pub(super) is_current: bool,
    pub(super) not_before: u64,
    pub(super) not_after: u64,
    pub(super) obtained_at: u64,
    /// The certificate chain and the private key, in PEM format.
    pub(super) pem: String,
    /// `true` if the certificate predates a rotation of the cluster CA, so a removed node may hold
    /// its key.
    pub(super) is_exposed: bool,
    #[serde(skip)]
    pub(super) names: Vec<String>,
    /// The earliest expiry time of any certificate in the chain, in Unix seconds.
    #[serde(skip)]
    pub(super) expires_at: u64,
    /// The renewal time that the CA suggests. Each node queries it for itself.
    #[serde(skip)]
    pub(super) suggested_at: Option<u64>,
}

/// The stored fields of a [`Certificate`] that cannot be derived from its chain.
#[derive(Deserialize)]
struct Stored {
    is_current: bool,
    pem: String,
    #[serde(default)]
    obtained_at: u64,
    #[serde(default)]
    is_exposed: bool,
}

impl TryFrom<Stored> for Certificate {
    type Error = anyhow::Error;

    fn try_from(stored: Stored) -> anyhow::Result<Self> {
        Ok(Self {
            is_current: stored.is_current,
            obtained_at: stored.obtained_at,
            is_exposed: stored.is_exposed,
            ..Self::parse(stored.pem)?
        })
    }
}

impl Certificate {
    pub(super) fn parse(pem: String) -> anyhow::Result<Self> {
        let unparsed = Self {
            pem,
            ..Self::default()
        };
        let key = unparsed.certified_key()?;
        let leaf = key.end_entity_cert()?;
        let validity = parse_x509_certificate(leaf)?.1.validity().clone();
        let [not_before, not_after] = [validity.not_before, validity.not_after]
            .map(|time| u64::try_from(time.timestamp()).unwrap_or_default());
        Ok(Self {
            is_current: true,
            not_before,
            not_after,
            names: CertificateNames::of(leaf).alternative,
            expires_at: earliest_expiry(&key.cert).unwrap_or(not_after),
            ..unparsed
        })
    }

    pub(super) fn file(&self) -> PemFile {
        PemFile {
            path: "the certificate for acme.domains".into(),
            bytes: self.pem.clone().into(),
        }
    }

    pub(super) fn certified_key(&self) -> anyhow::Result<CertifiedKey> {
        let file = self.file();
        let (chain, key) = identity(&file, &file)?;
        CertifiedKey::from_der(chain, key, &provider()).context("the certificate cannot be used")
    }

    pub(super) fn covers(&self, name: &str) -> bool {
        self.names.iter().any(|own| own.eq_ignore_ascii_case(name))
    }

    pub(super) fn lifetime(&self) -> u64 {
        self.not_after.saturating_sub(self.not_before)
    }

    pub(super) fn is_due(&self, now: u64) -> bool {
        !self.is_current || now >= self.renews_at()
    }

    /// Returns `true` if the renewal should have finished by now.
    pub(super) fn is_late(&self, now: u64) -> bool {
        now > self.renews_at() + (self.lifetime() / 30).max(MINUTE)
    }

    /// Returns the period after issuance during which the certificate is not replaced, even if it
    /// is due for renewal. The period is long if the certificate was already due on arrival, for
    /// example because of a wrong clock, since its replacement would be due immediately too.
    pub(super) fn cooldown(&self) -> Range<u64> {
        let seconds = if self.obtained_at >= self.default_renewal() {
            ISSUANCE_INTERVAL.min(self.lifetime() / 3)
        } else {
            HOUR.min(self.lifetime() / 30)
        };
        self.obtained_at..self.obtained_at.saturating_add(seconds)
    }

    /// Schedules the renewal within the window that the CA suggests, but leaves a tenth of the
    /// lifetime for retries. A hash picks the moment, so that all nodes pick the same one.
    pub(super) fn follow(&mut self, window: &Range<u64>, now: u64) {
        let hash = Sha256::digest(&self.pem);
        let fraction = u64::from(u16::from_be_bytes([hash[0], hash[1]]));
        let moment = window.start + (((window.end - window.start) * fraction) >> 16);
        let latest = self.expires_at.saturating_sub(self.lifetime() / 10);
        // A window in the past makes the renewal due, but not late.
        self.suggested_at = Some(moment.max(now.min(self.renews_at())).min(latest));
    }

    fn renews_at(&self) -> u64 {
        self.suggested_at.unwrap_or(self.default_renewal())
    }

    fn default_renewal(&self) -> u64 {
        self.expires_at.saturating_sub(self.lifetime() / 3)
    }
}
