//! Validation of the files of `[tls]`, for `weir check-config`.

use std::path::Path;

use weir_core::types::units::display::time_text;
use weir_net::pem::PemFile;
use x509_parser::{
    certificate::X509Certificate, extensions::GeneralName, parse_x509_certificate, time::ASN1Time,
};

use crate::tls::{
    CertificateNames, ClusterCa, Tls, TlsConfig, TlsError, client_verifier::listed_in,
    read_certificates, read_identity,
};

/// A certificate gets a warning if it expires within this many seconds.
const EXPIRY_WARNING_SECONDS: i64 = 30 * 86_400;

/// The result of [`check`]. Each message begins with the key that it is about.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct TlsFindings {
    /// Problems that prevent the node from starting.
    pub errors: Vec<String>,
    /// Problems that let the node start, but prevent clients from connecting now or soon.
    pub warnings: Vec<String>,
}

/// Reads every file in `[tls]` as a node would, and reports all problems found.
#[must_use]
pub fn check(config: &TlsConfig) -> TlsFindings {
    let mut findings = TlsFindings::default();
    if let Some(path) = &config.certificate {
        match read_identity(path, config.key.as_ref().unwrap_or(path)) {
            Ok((chain, _)) => findings.check_chain(path, &parse(&chain)),
            Err(error) => findings.error("tls.certificate", error),
        }
    }
    if let Some(path) = &config.client_ca {
        match read_certificates(path) {
            Ok(cas) => findings.check_cas("tls.client_ca", path, &parse(&cas)),
            Err(error) => findings.error("tls.client_ca", error),
        }
    }
    if let Some(path) = &config.client_certificates {
        match PemFile::read(path).and_then(|file| listed_in(&file)) {
            Ok(clients) => findings.check_clients(path, &clients),
            Err(error) => findings.error("tls.client_certificates", error),
        }
    }
    if let Some(path) = &config.client_crl
        && let Err(error) = PemFile::read(path).and_then(|file| file.crls())
    {
        findings.error("tls.client_crl", error);
    }
    if findings.errors.is_empty() {
        match load(config) {
            Ok(warning) => {
                let warning = warning.map(|text| format!("tls.client_ca: {text}"));
                findings.warnings.extend(warning);
            }
            Err(error) => findings.errors.push(format!("tls: {error:#}")),
        }
    }
    findings
}

/// Loads all files together, and returns a warning if there is one. If the node would issue its own
/// certificate for `tls.names`, a throwaway certificate stands in for it.
fn load(config: &TlsConfig) -> anyhow::Result<Option<String>> {
    let issue = || ClusterCa::create()?.issue_for_clients(vec!["localhost".into()]);
    let issued = config.is_issued().then(issue).transpose()?;
    Ok(Tls::load(config, issued)?.and_then(|tls| tls.warning()))
}

fn parse(chain: &[impl AsRef<[u8]>]) -> Vec<X509Certificate<'_>> {
    let parsed = chain.iter().map(|der| parse_x509_certificate(der.as_ref()));
    parsed.flatten().map(|(_, parsed)| parsed).collect()
}

impl TlsFindings {
    fn error(&mut self, key: &str, error: TlsError) {
        let error = anyhow::Error::from(error);
        self.errors.push(format!("{key}: {error:#}"));
    }

    fn check_chain(&mut self, path: &Path, chain: &[X509Certificate<'_>]) {
        let Some((leaf, issuers)) = chain.split_first() else {
            return;
        };
        let faults = [validity_fault(leaf), name_fault(leaf), usage_fault(leaf)];
        for fault in faults.iter().flatten() {
            self.warn("tls.certificate", "the certificate", path, fault);
        }
        self.check_cas("tls.certificate", path, issuers);
    }

    fn check_cas(&mut self, key: &str, path: &Path, cas: &[X509Certificate<'_>]) {
        for ca in cas {
            if let Some(fault) = validity_fault(ca) {
                let subject = format!("the CA {:?}", ca.subject().to_string());
                self.warn(key, &subject, path, &fault);
            }
        }
    }

    fn check_clients(&mut self, path: &Path, clients: &[impl AsRef<[u8]>]) {
        for der in clients {
            let Ok((_, client)) = parse_x509_certificate(der.as_ref()) else {
                continue;
            };
            let names = CertificateNames::of(der.as_ref());
            let unnamed = (names.common.is_none() && names.alternative.is_empty()).then(|| {
                "has no name for access rules; create it again with `-subj /CN=NAME`".to_owned()
            });
            let subject = format!("the certificate {:?}", client.subject().to_string());
            for fault in validity_fault(&client).iter().chain(&unnamed) {
                self.warn("tls.client_certificates", &subject, path, fault);
            }
        }
    }

    fn warn(&mut self, key: &str, subject: &str, path: &Path, fault: &str) {
        let text = format!("{key}: {subject} in {} {fault}", path.display());
        self.warnings.push(text);
    }
}

fn validity_fault(certificate: &X509Certificate<'_>) -> Option<String> {
    let now = ASN1Time::now().timestamp();
    let validity = certificate.validity();
    let start = validity.not_before.timestamp();
    let end = validity.not_after.timestamp();
    let text = |second: i64| time_text(u64::try_from(second).unwrap_or_default());
    if end < now {
        Some(format!(
            "expired at {}, so clients reject it; renew it",
            text(end)
        ))
    } else if now < start {
        Some(format!(
            "is not valid before {}; check the clock",
            text(start)
        ))
    } else {
        (end - now < EXPIRY_WARNING_SECONDS).then(|| format!("expires at {}; renew it", text(end)))
    }
}

fn name_fault(certificate: &X509Certificate<'_>) -> Option<String> {
    let names = certificate.subject_alternative_name().ok().flatten();
    let mut names = names.iter().flat_map(|names| &names.value.general_names);
    let has_host =
        names.any(|name| matches!(name, GeneralName::DNSName(_) | GeneralName::IPAddress(_)));
    (!has_host).then(|| {
        "has no host name or address in subjectAltName, and most clients ignore the common name; \
         issue it again with subjectAltName=DNS:NAME, or use `weir certs server NAME`"
            .into()
    })
}

fn usage_fault(certificate: &X509Certificate<'_>) -> Option<String> {
    let usage = certificate.extended_key_usage().ok()??.value;
    (!usage.server_auth && !usage.any).then(|| {
        "is not for servers (its extendedKeyUsage does not include serverAuth), so clients reject \
         it; use one of `weir certs server NAME`"
            .into()
    })
}
