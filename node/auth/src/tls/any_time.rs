//! Verifies node certificates independently of this machine's clock.
//!
//! Node certificates are valid from 1975 to 4096, but a machine with a dead clock battery can be
//! outside that range. Issuing them with other dates would not help, because nodes that run an
//! earlier release still use these.

use std::{sync::Arc, time::Duration};

use rustls::{
    DigitallySignedStruct, Error, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    pki_types::{CertificateDer, ServerName, UnixTime},
    time_provider::TimeProvider,
};

use super::CertificateNames;

/// A time at which every node certificate is valid: the start of 2025.
pub(super) const VALID_AT: UnixTime =
    UnixTime::since_unix_epoch(Duration::from_secs(1_735_689_600));

/// A clock that always returns `VALID_AT`, used for TLS between nodes.
#[derive(Debug)]
pub(super) struct FixedTime;

/// A certificate verifier that accepts only one specific node as the server.
#[derive(Debug)]
pub(super) struct SingleNodeVerifier {
    pub(super) verifier: Arc<WebPkiServerVerifier>,
    /// The URI that the server's certificate must contain.
    pub(super) uri: String,
}

impl TimeProvider for FixedTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(VALID_AT)
    }
}

impl ServerCertVerifier for SingleNodeVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if !CertificateNames::of(certificate)
            .alternative
            .contains(&self.uri)
        {
            return Err(Error::General("another node has this address".into()));
        }
        self.verifier
            .verify_server_cert(certificate, intermediates, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}
