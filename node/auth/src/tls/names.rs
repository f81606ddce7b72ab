//! Names in a client certificate.

use std::fmt;

use x509_parser::{extensions::GeneralName, parse_x509_certificate};

use super::authority::CA_NAME;

/// The subject and issuer names in a client's certificate.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct CertificateNames {
    /// DNS names, e-mail addresses and URIs of the subject (SAN), in their order.
    pub alternative: Vec<String>,
    /// Common name of the subject (CN).
    pub common: Option<String>,
    /// Common name of the CA that issued the certificate.
    pub issuer: Option<String>,
}

impl CertificateNames {
    /// Extracts the names from a DER certificate. Names that cannot be parsed are omitted, since a
    /// verified certificate is well-formed.
    pub fn of(certificate: &[u8]) -> Self {
        let Ok((_, parsed)) = parse_x509_certificate(certificate) else {
            return Self::default();
        };
        let common = |name: &x509_parser::x509::X509Name<'_>| {
            let first = name.iter_common_name().next();
            first.and_then(|name| name.as_str().ok().map(str::to_owned))
        };
        let alternative = parsed.subject_alternative_name().ok().flatten();
        let alternative = alternative.map(|names| &names.value.general_names[..]);
        let text = |name: &GeneralName<'_>| match name {
            GeneralName::DNSName(text) | GeneralName::RFC822Name(text) | GeneralName::URI(text) => {
                Some((*text).to_owned())
            }
            _ => None,
        };
        Self {
            alternative: alternative
                .unwrap_or_default()
                .iter()
                .filter_map(text)
                .collect(),
            common: common(parsed.subject()),
            issuer: common(parsed.issuer()),
        }
    }

    /// Returns the names by which an access rule may refer to the issuer. A CA created by `weir
    /// certs` also matches its name without the unique suffix, because CAs from earlier releases
    /// have no suffix.
    pub(crate) fn issuer_names(&self) -> impl Iterator<Item = &str> {
        let issuer = self.issuer.as_deref();
        let base = issuer.and_then(|name| Some(name.rsplit_once(' ')?.0));
        let base = base.filter(|base| *base == CA_NAME);
        issuer.into_iter().chain(base)
    }
}

/// Formats the first alternative name, or else the common name, for logs.
impl fmt::Display for CertificateNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.alternative.first().or(self.common.as_ref());
        let name = name.map_or("(no name)", String::as_str);
        // The name is untrusted input, so escape control characters before it reaches a terminal.
        name.escape_debug().fmt(f)
    }
}
