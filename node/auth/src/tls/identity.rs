//! A certificate chain with its private key, for a server or a client.

use std::path::Path;

use rustls::{
    crypto::aws_lc_rs::sign::any_supported_type,
    pki_types::{CertificateDer, PrivateKeyDer},
};
use weir_net::pem::PemFile;
use x509_parser::{certificate::X509Certificate, parse_x509_certificate, x509::X509Version};

use crate::tls::TlsError;

/// Reads a chain and its private key, which may be in the same file. The chain is returned in the
/// order that TLS needs: the certificate of the key, and then each issuer.
pub fn read_identity(
    certificate: &Path,
    key: &Path,
) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), TlsError> {
    identity(&PemFile::read(certificate)?, &PemFile::read(key)?)
}

pub(super) fn identity(
    chain_file: &PemFile,
    key_file: &PemFile,
) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), TlsError> {
    let chain = chain_file.certificates()?;
    let key = key_file.key()?;
    let signer = any_supported_type(&key).map_err(|_| {
        let supported = "the key is damaged or of an unsupported type; use RSA with 2048 to 8192 \
                         bits, ECDSA with P-256, P-384 or P-521, or Ed25519";
        key_file.malformed("a private key", supported)
    })?;
    let public_key = signer.public_key();
    let parsed: Vec<_> = chain
        .iter()
        .map(|der| parse_x509_certificate(der).map(|(_, parsed)| parsed))
        .collect();
    let leaf = parsed.iter().enumerate().find_map(|(index, parsed)| {
        let parsed = parsed.as_ref().ok()?;
        (public_key.as_deref() == Some(parsed.public_key().raw)).then_some((index, parsed))
    });
    let Some((index, leaf)) = leaf else {
        return Err(match parsed.iter().find_map(|one| one.as_ref().err()) {
            Some(error) => chain_file.malformed("a certificate", format!("it is damaged: {error}")),
            None => TlsError::OtherKey {
                key: key_file.path.clone(),
                certificate: chain_file.path.clone(),
            },
        });
    };
    if leaf.version() != X509Version::V3 {
        let cause = "it is an X.509 version 1 certificate, and version 3 is required; issue it again \
                     with an extension: `openssl x509 -req ... -extfile <(echo subjectAltName=DNS:NAME)`";
        return Err(chain_file.malformed("a certificate", cause));
    }
    let parsed: Vec<_> = parsed.iter().map(|one| one.as_ref().ok()).collect();
    let order = chain_order(&parsed, index).into_iter();
    Ok((order.map(|index| chain[index].clone()).collect(), key))
}

/// Returns the indexes of the certificates in chain order: the leaf, each successive issuer, and
/// then any remaining certificates.
fn chain_order(certificates: &[Option<&X509Certificate<'_>>], leaf: usize) -> Vec<usize> {
    let mut order = vec![leaf];
    let mut rest: Vec<_> = (0..certificates.len()).filter(|at| *at != leaf).collect();
    let mut last = leaf;
    let has_issued = |issuer: usize, subject: usize| {
        let pair = certificates[issuer].zip(certificates[subject]);
        pair.is_some_and(|(issuer, subject)| issuer.subject().as_raw() == subject.issuer().as_raw())
    };
    while let Some(at) = rest.iter().position(|&issuer| has_issued(issuer, last)) {
        last = rest.remove(at);
        order.push(last);
    }
    order.extend(rest);
    order
}
