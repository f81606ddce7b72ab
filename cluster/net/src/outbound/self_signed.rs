//! Trust in self-signed certificates that an operator has configured explicitly.
//!
//! By default, OpenSSL marks such a certificate as a CA and gives it no subject alternative name.
//! Standard verification rejects both.

use std::sync::Arc;

use rustls::{
    CertificateError, DigitallySignedStruct, Error, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_name,
    },
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::ParsedCertificate,
};
use x509_parser::parse_x509_certificate;

/// A verifier that also accepts a server presenting one of the configured certificates itself. That
/// certificate must be self-signed and currently valid, and must contain the server's name or no
/// names at all. The server still has to prove that it holds the key. Other certificates get
/// standard verification.
#[derive(Debug)]
pub(super) struct OrSelfSigned {
    pub(super) configured: Vec<CertificateDer<'static>>,
    pub(super) standard: Arc<WebPkiServerVerifier>,
}

impl ServerCertVerifier for OrSelfSigned {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let configured = self
            .configured
            .iter()
            .find(|configured| *configured == presented);
        let parsed = configured.and_then(|configured| parse_x509_certificate(configured).ok());
        let Some((_, certificate)) =
            parsed.filter(|(_, certificate)| certificate.subject() == certificate.issuer())
        else {
            return self
                .standard
                .verify_server_cert(presented, issuers, name, ocsp, now);
        };
        let validity = certificate.validity();
        let now = now.as_secs().cast_signed();
        if now < validity.not_before.timestamp() {
            return Err(CertificateError::NotValidYet.into());
        }
        if now > validity.not_after.timestamp() {
            return Err(CertificateError::Expired.into());
        }
        if !matches!(certificate.subject_alternative_name(), Ok(None)) {
            verify_server_name(&ParsedCertificate::try_from(presented)?, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.standard
            .verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.standard
            .verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.standard.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, date_time_ymd};
    use rustls::RootCertStore;

    use super::*;

    fn certificate(names: &[&str], until_year: i32) -> CertificateDer<'static> {
        let names: Vec<_> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut params = CertificateParams::new(names).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_after = date_time_ymd(until_year, 1, 1);
        params
            .self_signed(&KeyPair::generate().unwrap())
            .unwrap()
            .into()
    }

    #[test]
    fn only_the_named_certificate_is_accepted_while_it_is_valid_and_for_its_names() {
        for (names, until_year, is_named, expected) in [
            (&[][..], 3000, true, true),
            (&["cache.example"], 3000, true, true),
            (&["other.example"], 3000, true, false),
            (&["cache.example"], 2001, true, false),
            (&["cache.example"], 3000, false, false),
            (&[], 3000, false, false),
        ] {
            let configured = certificate(names, until_year);
            let other = certificate(names, until_year);
            let mut roots = RootCertStore::empty();
            roots.add(configured.clone()).unwrap();
            let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
            let standard = WebPkiServerVerifier::builder_with_provider(roots.into(), provider);
            let verifier = OrSelfSigned {
                configured: vec![configured.clone()],
                standard: standard.build().unwrap(),
            };
            let presented = if is_named { configured } else { other };
            let name = "cache.example";
            let name = name.try_into().unwrap();
            let verified =
                verifier.verify_server_cert(&presented, &[], &name, &[], UnixTime::now());
            assert_eq!(
                verified.is_ok(),
                expected,
                "{names:?} {until_year} {is_named}"
            );
        }
    }
}
