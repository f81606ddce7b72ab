//! Verifies client certificates: those that a CA has signed, and self-signed ones that are listed.
//!
//! `openssl req -x509` marks every certificate as a CA, so a client's own certificate looks exactly
//! like a home-made CA. Guessing would either lock out the clients of such a CA, or let one client
//! issue certificates in the name of any other. The two kinds therefore have separate keys.

use std::{collections::HashMap, ops::RangeInclusive, sync::Arc};

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore,
    SignatureScheme,
    client::danger::HandshakeSignatureValid,
    crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, UnixTime},
    server::{
        ParsedCertificate, WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};
use weir_core::text_file;
use weir_net::pem::{PemFile, TlsError};
use x509_parser::{certificate::X509Certificate, parse_x509_certificate, x509::X509Version};

/// Maximum size of the issuer names that a handshake announces if clients are listed. Clients limit
/// the size of that message. Without names, they may offer any certificate.
const MAX_HINT_BYTES: usize = 16 << 10;

/// The verifier of client certificates. Clients without a certificate can still connect.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    /// The certificates that are accepted as themselves, with their validity in Unix seconds.
    listed: HashMap<Vec<u8>, RangeInclusive<i64>>,
    /// The verifier of the certificates that CAs have signed, if there is a CA.
    signed: Option<Arc<dyn ClientCertVerifier>>,
    hints: Vec<DistinguishedName>,
    provider: Arc<CryptoProvider>,
}

/// The reason for rejecting a self-signed certificate that is not listed.
#[derive(Debug, thiserror::Error)]
#[error("it is self-signed, and is not listed in tls.client_certificates")]
struct NotListed;

impl ClientVerifier {
    /// Builds a verifier from the files `tls.client_certificates`, `tls.client_ca` and
    /// `tls.client_crl`.
    pub(super) fn new(
        clients: Option<&PemFile>,
        cas: Option<&PemFile>,
        crls: Option<&PemFile>,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Self, TlsError> {
        let mut verifier = Self {
            listed: HashMap::new(),
            signed: None,
            hints: Vec::new(),
            provider: Arc::clone(provider),
        };
        if let Some(file) = clients {
            for certificate in listed_in(file)? {
                verifier.list(file, &certificate)?;
            }
        }
        if let Some(file) = cas {
            verifier.trust(file, crls)?;
        }
        let hint_bytes: usize = verifier
            .hints
            .iter()
            .map(|name| name.as_ref().len() + 2)
            .sum();
        if !verifier.listed.is_empty() && hint_bytes > MAX_HINT_BYTES {
            verifier.hints.clear();
        }
        Ok(verifier)
    }

    /// Accepts a self-signed certificate as itself.
    fn list(&mut self, file: &PemFile, der: &CertificateDer<'_>) -> Result<(), TlsError> {
        let invalid = |cause: String| file.malformed("a self-signed client certificate", cause);
        let (_, parsed) =
            parse_x509_certificate(der).map_err(|error| invalid(error.to_string()))?;
        let subject = parsed.subject().to_string();
        if !is_self_issued(&parsed) {
            // No revocation list would apply to it.
            return Err(invalid(format!(
                "{subject:?} was issued by a CA; name that CA in tls.client_ca instead"
            )));
        }
        if parsed.version() != X509Version::V3 {
            return Err(invalid(format!(
                "{subject:?} is not an X.509 version 3 certificate; create it again with \
                 `openssl req -x509 ... -addext extendedKeyUsage=clientAuth`"
            )));
        }
        ParsedCertificate::try_from(der)
            .map_err(|error| invalid(format!("{subject:?}: {error}")))?;
        let validity = parsed.validity();
        let validity = validity.not_before.timestamp()..=validity.not_after.timestamp();
        self.listed.insert(der.to_vec(), validity);
        self.hints.push(parsed.subject().as_raw().to_vec().into());
        Ok(())
    }

    /// Accepts what the CAs in a file have signed. A client's own certificate is no CA, even there.
    fn trust(&mut self, file: &PemFile, crls: Option<&PemFile>) -> Result<(), TlsError> {
        let mut roots = RootCertStore::empty();
        for der in file.certificates()? {
            if parse_x509_certificate(&der)
                .is_ok_and(|(_, certificate)| is_plainly_a_client(&certificate))
            {
                self.list(file, &der)?;
            } else if !self.listed.contains_key(&*der) {
                let added = roots.add(der);
                added.map_err(|error| file.malformed("the certificate of a CA", error))?;
            }
        }
        if roots.is_empty() {
            return Ok(());
        }
        self.hints.extend(roots.subjects());
        let provider = Arc::clone(&self.provider);
        let signed = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider)
            .with_crls(crls.map(PemFile::crls).transpose()?.unwrap_or_default())
            // Not every CA in a chain has a revocation list.
            .allow_unknown_revocation_status()
            .build();
        let invalid = |error| crls.unwrap_or(file).malformed("a valid file", error);
        self.signed = Some(signed.map_err(invalid)?);
        Ok(())
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if let Some(validity) = self.listed.get(&**certificate) {
            return match i64::try_from(now.as_secs()).unwrap_or(i64::MAX) {
                now if now < *validity.start() => Err(CertificateError::NotValidYet.into()),
                now if now > *validity.end() => Err(CertificateError::Expired.into()),
                _ => Ok(ClientCertVerified::assertion()),
            };
        }
        let verified = match &self.signed {
            Some(signed) => signed.verify_client_cert(certificate, intermediates, now),
            None => Err(CertificateError::UnknownIssuer.into()),
        };
        verified.map_err(|error| match parse_x509_certificate(certificate) {
            Ok((_, parsed)) if is_self_issued(&parsed) => {
                CertificateError::Other(OtherError(Arc::new(NotListed))).into()
            }
            _ => error,
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let algorithms = &self.provider.signature_verification_algorithms;
        algorithms.supported_schemes()
    }
}

/// Returns the certificates in the file `tls.client_certificates`. It may be empty, or else a reload
/// could not remove the last client.
pub(super) fn listed_in(file: &PemFile) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    if text_file::decode(&file.bytes).is_ok_and(|text| text.trim().is_empty()) {
        return Ok(Vec::new());
    }
    file.certificates()
}

fn is_self_issued(certificate: &X509Certificate<'_>) -> bool {
    certificate.subject().as_raw() == certificate.issuer().as_raw()
}

/// Returns `true` if a certificate is self-signed, and does not claim that it may sign others.
/// Version 1 has no way to claim that, so such a certificate may be a CA.
fn is_plainly_a_client(certificate: &X509Certificate<'_>) -> bool {
    let usage = certificate.key_usage().ok().flatten();
    is_self_issued(certificate)
        && certificate.version() == X509Version::V3
        && !certificate.is_ca()
        && !usage.is_some_and(|extension| extension.value.key_cert_sign())
}

#[cfg(test)]
mod tests;
