//! The `[acme]` section of `weir.toml`.

use http::Uri;
use instant_acme::LetsEncrypt;
use rustls::pki_types::DnsName;
use serde::{Deserialize, Serialize};

/// Maximum number of names in one certificate. This is Let's Encrypt's limit.
pub(super) const MAX_DOMAINS: usize = 100;

/// `[acme]`: certificates for clients that the nodes obtain from a CA and renew themselves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AcmeConfig {
    /// The host names that clients use in their URLs. Port 443 of each must lead to a client port.
    /// If the list is empty, no CA is contacted.
    pub domains: Vec<String>,
    /// Whether the operator accepts the CA's terms of service.
    pub accept_terms: bool,
    /// The URL of the CA's ACME directory.
    pub directory: String,
    /// An email address that is given to the CA with a new account.
    pub contact: Option<String>,
}

impl Default for AcmeConfig {
    fn default() -> Self {
        Self {
            domains: Vec::new(),
            accept_terms: false,
            directory: LetsEncrypt::Production.url().into(),
            contact: None,
        }
    }
}

impl AcmeConfig {
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        !self.domains.is_empty()
    }

    /// Returns the configuration keys whose values would prevent obtaining a certificate, each with
    /// the reason.
    pub fn faults(&self) -> Vec<(&'static str, String)> {
        let domains = self
            .domains
            .iter()
            .filter_map(|domain| domain_fault(domain));
        let mut faults = Vec::from_iter(domains.map(|fault| ("acme.domains", fault)));
        let mut expect = |holds: bool, key, message: String| {
            faults.extend((!holds).then_some((key, message)));
        };
        expect(
            self.domains.len() <= MAX_DOMAINS,
            "acme.domains",
            format!("expected at most {MAX_DOMAINS} names"),
        );
        expect(
            !self.is_enabled() || self.accept_terms,
            "acme.accept_terms",
            format!(
                "expected true, once you have read the terms of service that {} links to",
                self.directory
            ),
        );
        let directory = self.directory.parse::<Uri>();
        expect(
            directory.is_ok_and(|url| url.scheme_str() == Some("https")),
            "acme.directory",
            format!("{:?}: expected an https:// URL", self.directory),
        );
        if let Some(contact) = &self.contact {
            expect(
                contact.contains('@') && !contact.contains([' ', ',', '<']),
                "acme.contact",
                format!("{contact:?}: expected one email address, such as ops@example.com"),
            );
        }
        faults
    }
}

fn domain_fault(domain: &str) -> Option<String> {
    let cause = if domain.starts_with("*.") {
        "a wildcard cannot be validated on port 443; list each name"
    } else if !domain.is_ascii() {
        "expected the ASCII form of this name, which has xn--"
    } else if DnsName::try_from(domain).is_err() {
        "expected a DNS name, such as cache.example.com; IP addresses belong in tls.names"
    } else {
        return None;
    };
    Some(format!("{domain:?}: {cause}"))
}
