//! The expiry times of a node's certificates. A chain expires when the first of its certificates
//! does.

use rustls::pki_types::CertificateDer;
use std::sync::atomic::Ordering::Relaxed;
use weir_core::{clock::unix_now, report::CertificateReport};
use x509_parser::{extensions::GeneralName, parse_x509_certificate};

use super::{Tls, acme::Source};

/// Returns the Unix time in seconds at which a DER certificate expires.
pub fn certificate_expiry(certificate: &[u8]) -> Result<u64, String> {
    let (_, parsed) = parse_x509_certificate(certificate).map_err(|error| error.to_string())?;
    let expires_at = parsed.validity().not_after.timestamp();
    Ok(u64::try_from(expires_at).unwrap_or_default())
}

/// Returns the earliest expiry time of these certificates, in Unix seconds.
pub(super) fn earliest_expiry(certificates: &[CertificateDer<'_>]) -> Option<u64> {
    certificates
        .iter()
        .filter_map(|certificate| certificate_expiry(certificate).ok())
        .min()
}

impl Tls {
    /// Returns the expiry times of the certificates in use, and the number of failed reloads since
    /// startup.
    pub fn report(&self) -> CertificateReport {
        let loaded = self.current.load();
        let now = unix_now();
        let file = loaded
            .certificates
            .file
            .as_ref()
            .filter(|file| self.acme.is_enabled() && !self.is_replaced(&file.key.cert[0], now));
        let file_expires_at = file.map(|file| file.expires_at);
        let sources = self.sources(now);
        let valid = sources.iter().filter_map(|(_, source)| match source {
            Source::Acme(chain) => Some(chain.expires_at),
            Source::File | Source::None => None,
        });
        // A single domain without a valid certificate is reported by its name instead.
        let expires_at = valid
            .chain(file_expires_at)
            .min()
            .or_else(|| self.acme.newest_expiry());
        CertificateReport {
            expires_at: expires_at.unwrap_or(loaded.expires_at),
            file_expires_at,
            client_ca_expires_at: loaded.client_ca_expires_at,
            failed_reloads: self.failed_reloads.load(Relaxed),
        }
    }

    /// Returns each name in `acme.domains` with the source of its valid certificate.
    pub(super) fn sources(&self, now: u64) -> Vec<(&str, Source)> {
        let loaded = self.current.load();
        let file = loaded.certificates.file.as_ref();
        let domains = self.acme.domains().iter();
        domains
            .map(|name| (name.as_str(), self.acme.source(name, file, now)))
            .collect()
    }

    /// Returns `true` if every host in `certificate` is now served with a valid ACME certificate
    /// instead.
    fn is_replaced(&self, certificate: &[u8], now: u64) -> bool {
        let Ok((_, parsed)) = parse_x509_certificate(certificate) else {
            return false;
        };
        let names = parsed.subject_alternative_name().ok().flatten();
        let mut names = names
            .iter()
            .flat_map(|extension| &extension.value.general_names);
        names.all(|name| match name {
            GeneralName::DNSName(name) => {
                self.acme.covers(name)
                    && matches!(self.acme.source(name, None, now), Source::Acme(_))
            }
            GeneralName::IPAddress(_) => false,
            _ => true,
        })
    }
}
