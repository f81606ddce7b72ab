//! Protects: a listed certificate is accepted as itself and never as a CA, and CAs stay CAs.

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};

use super::*;
use crate::tls::provider;

/// What `openssl req -x509` marks a certificate as, whether it is for a client or a CA.
const AS_OPENSSL: IsCa = IsCa::Ca(BasicConstraints::Unconstrained);

/// A self-signed certificate, and one that its key has signed.
struct Pair {
    own: rcgen::Certificate,
    signed: rcgen::Certificate,
}

fn named(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

fn pair(name: &str, is_ca: IsCa) -> Pair {
    let mut params = named(name);
    let key = KeyPair::generate().unwrap();
    params.is_ca = is_ca;
    let own = params.self_signed(&key).unwrap();
    let signed = named("admin").signed_by(&KeyPair::generate().unwrap(), &Issuer::new(params, key));
    let signed = signed.unwrap();
    Pair { own, signed }
}

fn load(
    clients: &[&rcgen::Certificate],
    cas: &[&rcgen::Certificate],
) -> Result<ClientVerifier, TlsError> {
    let file = |all: &[&rcgen::Certificate]| PemFile {
        path: "file.pem".into(),
        bytes: all
            .iter()
            .flat_map(|certificate| certificate.pem().into_bytes())
            .collect(),
    };
    let cas = (!cas.is_empty()).then(|| file(cas));
    ClientVerifier::new(Some(&file(clients)), cas.as_ref(), None, &provider())
}

/// Returns whether the self-signed certificate is accepted, and whether the one that it signed is.
fn accepted(verifier: &ClientVerifier, Pair { own, signed }: &Pair) -> [bool; 2] {
    let chain = [own.der().clone()];
    let verify =
        |certificate, chain| verifier.verify_client_cert(certificate, chain, UnixTime::now());
    [verify(own.der(), &[]), verify(signed.der(), &chain)].map(|result| result.is_ok())
}

#[test]
fn a_listed_certificate_is_accepted_as_itself_and_never_as_a_ca() {
    let ci = pair("ci", AS_OPENSSL);
    let ca = pair("ca", AS_OPENSSL);
    let namesake = pair("ci", AS_OPENSSL);
    for cas in [&[][..], &[&ca.own], &[&ci.own], &[&ca.own, &ci.own]] {
        let verifier = load(&[&ci.own], cas).unwrap();
        assert_eq!(accepted(&verifier, &ci), [true, false]);
        assert_eq!(accepted(&verifier, &namesake), [false, false]);
        let has_ca = cas
            .iter()
            .any(|certificate| certificate.der() == ca.own.der());
        assert_eq!(accepted(&verifier, &ca), [false, has_ca]);
    }
}

#[test]
fn a_certificate_among_the_cas_that_claims_to_be_none_signs_nothing() {
    for is_ca in [IsCa::ExplicitNoCa, IsCa::NoCa] {
        let ci = pair("ci", is_ca);
        assert_eq!(
            accepted(&load(&[], &[&ci.own]).unwrap(), &ci),
            [true, false]
        );
    }
}

#[test]
fn an_empty_list_accepts_nobody() {
    let ci = pair("ci", AS_OPENSSL);
    assert_eq!(accepted(&load(&[], &[]).unwrap(), &ci), [false, false]);
}

#[test]
fn a_listed_certificate_is_accepted_only_while_it_is_valid() {
    for (from, to, expected) in [
        (2001, 2002, CertificateError::Expired),
        (3001, 3002, CertificateError::NotValidYet),
    ] {
        let mut params = named("ci");
        (params.not_before, params.not_after) =
            (date_time_ymd(from, 1, 1), date_time_ymd(to, 1, 1));
        let own = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        let verifier = load(&[&own], &[]).unwrap();
        let verified = verifier.verify_client_cert(own.der(), &[], UnixTime::now());
        assert_eq!(verified.unwrap_err(), expected.into());
    }
}

#[test]
fn errors_name_the_key_that_a_certificate_belongs_in() {
    let ci = pair("ci", AS_OPENSSL);
    let error = load(&[&ci.signed], &[]).unwrap_err().to_string();
    assert!(error.contains("tls.client_ca"), "{error}");

    let verifier = load(&[], &[&ci.own]).unwrap();
    let verified = verifier.verify_client_cert(ci.own.der(), &[], UnixTime::now());
    let Err(Error::InvalidCertificate(CertificateError::Other(reason))) = verified else {
        panic!("{verified:?}");
    };
    assert!(reason.to_string().contains("tls.client_certificates"));
}
