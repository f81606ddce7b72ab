//! Protects: a node keeps its last good certificate, and says why another one is rejected.

use std::{fs, os::unix::fs::PermissionsExt, path::PathBuf, sync::Arc, time::Duration};

use futures::FutureExt;
use rcgen::{CertificateParams, DnType, Issuer, KeyPair, date_time_ymd};
use rustls::pki_types::{CertificateDer, UnixTime, pem::PemObject};
use time::OffsetDateTime;
use tokio::time::timeout;
use weir_core::{background::Task, clock::seconds_until};

use super::{
    CertificateNames, Revocation, Tls, TlsError,
    authority::{Authority, Issued, PRIVATE, Purpose, is_reserved, write},
    pem_files::PemFiles,
};
use crate::tls::TlsConfig;

struct Files {
    dir: tempfile::TempDir,
    ca: Authority,
    config: TlsConfig,
}

impl Files {
    /// Creates a certificate whose key is in a separate file.
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ca = Authority::open(&dir.path().join("ca")).unwrap();
        let config = TlsConfig {
            certificate: Some(dir.path().join("cert.pem")),
            key: Some(dir.path().join("key.pem")),
            ..TlsConfig::default()
        };
        let files = Self { dir, ca, config };
        files.put("cert.pem", &files.leaf().certificate);
        files
    }

    /// Issues a new certificate, and writes its key to the configured key file.
    fn leaf(&self) -> Issued {
        let names = ["localhost".to_owned()];
        let leaf = self.ca.issue(Purpose::Server, &names, 90).unwrap();
        self.put("key.pem", &leaf.key);
        leaf
    }

    fn put(&self, name: &str, text: &str) -> PathBuf {
        let path = self.dir.path().join(name);
        write(&path, text, PRIVATE).unwrap();
        path
    }

    fn load(&self) -> Result<Option<Arc<Tls>>, TlsError> {
        Tls::load(&self.config, None)
    }

    /// Returns the name of the rejected file, and what it was expected to contain.
    fn fault(&self) -> (String, &'static str) {
        let (path, expected) = match self.load().unwrap_err() {
            TlsError::Unreadable { path, .. } => (path, "a readable file"),
            TlsError::Malformed { path, expected, .. } => (path, expected),
            TlsError::OtherKey { key, .. } => (key, "the certificate's key"),
        };
        (path.file_name().unwrap().display().to_string(), expected)
    }
}

fn revoke_name(ca: &Authority, name: &str) {
    ca.revoke(&ca.issued_for(name).unwrap()).unwrap();
}

#[test]
fn a_refusal_names_the_file_and_what_it_should_hold() {
    let mut files = Files::new();
    assert!(files.load().unwrap().is_some());
    assert!(Tls::load(&TlsConfig::default(), None).unwrap().is_none());

    // The key belongs to another certificate.
    files.leaf();
    assert_eq!(files.fault(), ("key.pem".into(), "the certificate's key"));
    files.put("key.pem", "no key\n");
    assert_eq!(files.fault(), ("key.pem".into(), "a private key"));
    let none = files.load().unwrap_err().to_string();
    assert!(none.contains("there is none"), "{none}");
    files.config.key = None;
    assert_eq!(files.fault(), ("cert.pem".into(), "a private key"));
    let Issued { certificate, key } = files.leaf();
    files.put("cert.pem", &(certificate + &key));
    assert!(files.load().unwrap().is_some());

    files.config.client_ca = Some(files.ca.certificate());
    assert!(files.load().unwrap().is_some());
    files.config.client_crl = Some(files.put("crl.pem", "-----BEGIN X509 CRL-----\n"));
    assert_eq!(
        files.fault(),
        ("crl.pem".into(), "a certificate revocation list")
    );
    fs::remove_file(files.dir.path().join("crl.pem")).unwrap();
    assert_eq!(files.fault(), ("crl.pem".into(), "a readable file"));
}

#[test]
fn a_key_is_for_its_owner_alone_and_none_takes_the_place_of_the_cas() {
    let files = Files::new();
    fs::write(files.dir.path().join("key.new"), "left by a crash").unwrap();
    let key = files.put("key.pem", "secret");
    let mode = fs::metadata(&key).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, PRIVATE);
    for (name, reserved) in [
        ("ca", true),
        ("crl", true),
        ("issued", true),
        ("ca.example", false),
        ("ci", false),
    ] {
        assert_eq!(is_reserved(name), reserved, "{name}");
    }
}

#[test]
fn files_that_do_not_fit_are_counted_and_change_nothing() {
    let files = Files::new();
    let tls = files.load().unwrap().unwrap();
    let first = tls.server();
    // A new key, and still the old certificate.
    let leaf = files.leaf();
    _ = tls.take(&PemFiles::read(&files.config, None));
    assert!(Arc::ptr_eq(&first, &tls.server()));
    assert_eq!(tls.report().failed_reloads, 1);
    files.put("cert.pem", &leaf.certificate);
    _ = tls.take(&PemFiles::read(&files.config, None));
    assert!(!Arc::ptr_eq(&first, &tls.server()));
    assert_eq!(tls.report().failed_reloads, 1);
    assert!(seconds_until(tls.report().expires_at) > 86_400);
}

#[test]
fn a_name_is_revoked_with_all_its_certificates() {
    let files = Files::new();
    let issue = |name: &str| {
        let issued = files.ca.issue(Purpose::Client, &[name.to_owned()], 90);
        issued.unwrap()
    };
    let first = issue("ci");
    let _ = issue("guest");
    issue("ci");
    files
        .ca
        .revoke(&[CertificateDer::from_pem_slice(first.certificate.as_bytes()).unwrap()])
        .unwrap();
    assert_eq!(files.ca.issued_for("ci").unwrap().len(), 2);
    revoke_name(&files.ca, "ci");
    assert!(files.ca.issued_for("nobody").unwrap().is_empty());
    let list = std::fs::read(files.ca.revoked()).unwrap();
    let (_, pem) = x509_parser::pem::parse_x509_pem(&list).unwrap();
    let (_, list) = x509_parser::parse_x509_crl(&pem.contents).unwrap();
    assert_eq!(list.iter_revoked_certificates().count(), 2);
}

#[test]
fn a_revocation_keeps_the_earlier_ones() {
    let files = Files::new();
    for name in ["ci", "guest"] {
        files.ca.issue(Purpose::Client, &[name.into()], 90).unwrap();
        revoke_name(&files.ca, name);
    }
    let list = fs::read(files.ca.revoked()).unwrap();
    let (_, pem) = x509_parser::pem::parse_x509_pem(&list).unwrap();
    let (_, list) = x509_parser::parse_x509_crl(&pem.contents).unwrap();
    assert_eq!(list.iter_revoked_certificates().count(), 2);
}

#[test]
fn names_are_read_from_a_certificate() {
    let files = Files::new();
    let names = ["ci.example", "*.ci.example"].map(String::from);
    let leaf = files.ca.issue(Purpose::Client, &names, 90).unwrap();
    let (_, pem) = x509_parser::pem::parse_x509_pem(leaf.certificate.as_bytes()).unwrap();
    let found = CertificateNames::of(&pem.contents);
    let expected = CertificateNames {
        alternative: names.to_vec(),
        common: Some("ci.example".into()),
        issuer: found.issuer.clone(),
    };
    let [unique, base] = Vec::from_iter(found.issuer_names())[..] else {
        panic!("{found:?}");
    };
    assert_eq!(base, "Weir CA for servers and clients");
    assert!(unique.starts_with(base) && unique != base);
    assert_eq!(found, expected);
    assert_eq!(found.to_string(), "ci.example");
    assert_eq!(
        CertificateNames::of(b"no certificate"),
        CertificateNames::default()
    );
}

/// Returns the TLS configuration of a node that requests client certificates.
fn with_client_ca(files: &mut Files) -> Arc<Tls> {
    files.config.client_ca = Some(files.ca.certificate());
    files.load().unwrap().unwrap()
}

/// Connects a client whose certificate expires at `expiry`.
fn connect(files: &Files, tls: &Tls, expiry: OffsetDateTime) -> Revocation {
    let read = |name| fs::read_to_string(files.dir.path().join(name)).unwrap();
    let key = KeyPair::from_pem(&read("ca/ca.key")).unwrap();
    let ca = Issuer::from_ca_cert_pem(&read("ca/ca.pem"), key).unwrap();
    let mut params = CertificateParams::default();
    params.not_after = expiry;
    let own = params.signed_by(&KeyPair::generate().unwrap(), &ca);
    tls.watch(&[own.unwrap().into()], &tls.server())
}

/// A handshake that resumes a session verifies nothing, and gives tickets for the next one.
#[test]
fn a_resumed_session_does_not_outlive_its_certificate() {
    let mut files = Files::new();
    let tls = with_client_ca(&mut files);
    for (year, is_closed) in [(2001, true), (3001, false)] {
        let closed = connect(&files, &tls, date_time_ymd(year, 1, 1));
        assert_eq!(closed.now_or_never().is_some(), is_closed, "{year}");
    }
}

/// Returns the TLS configuration of a node that trusts these client CAs and their revocation lists.
fn with_client_cas(files: &mut Files, cas: &[Authority]) -> Arc<Tls> {
    let joined = |file: fn(&Authority) -> PathBuf| -> String {
        let read = |ca| fs::read_to_string(file(ca)).unwrap();
        cas.iter().map(read).collect()
    };
    files.config.client_ca = Some(files.put("cas.pem", &joined(Authority::certificate)));
    files.config.client_crl = Some(files.put("crls.pem", &joined(Authority::revoked)));
    files.load().unwrap().unwrap()
}

#[test]
fn two_cas_work_side_by_side_with_revocation_lists() {
    let mut files = Files::new();
    let cas = ["a", "b"].map(|name| Authority::open(&files.dir.path().join(name)).unwrap());
    let mut clients = Vec::new();
    for ca in &cas {
        for (name, is_revoked) in [("good", false), ("bad", true)] {
            let issued = ca.issue(Purpose::Client, &[name.into()], 9).unwrap();
            clients.push((issued.certificate, is_revoked));
        }
        revoke_name(ca, "bad");
    }
    let tls = with_client_cas(&mut files, &cas);
    assert_eq!(tls.warning(), None);
    let verifier = tls.current.load().verifier.clone().unwrap();
    for (certificate, is_revoked) in clients {
        let certificate = CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap();
        let verified = verifier.verify_client_cert(&certificate, &[], UnixTime::now());
        assert_eq!(verified.is_err(), is_revoked, "{verified:?}");
    }
}

#[test]
fn two_cas_with_one_subject_and_revocation_lists_load_with_a_warning() {
    let mut files = Files::new();
    let cas = ["a", "b"].map(|name| {
        let mut params = super::authority::ca("");
        params.distinguished_name.push(DnType::CommonName, "Twin");
        let key = KeyPair::generate().unwrap();
        let dir = files.dir.path().join(name);
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("ca.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
        fs::write(dir.join("ca.key"), key.serialize_pem()).unwrap();
        Authority::open(&dir).unwrap()
    });
    let warning = with_client_cas(&mut files, &cas).warning().unwrap();
    let expected = "cas.pem has two CAs with the subject \"CN=Twin\"";
    assert!(warning.contains(expected), "{warning}");
    files.config.client_crl = None;
    assert_eq!(files.load().unwrap().unwrap().warning(), None);
}

mod slow {
    use super::*;

    #[tokio::test]
    #[ignore = "slow"]
    async fn an_open_connection_does_not_outlive_its_certificate() {
        let mut files = Files::new();
        let tls = with_client_ca(&mut files);
        let soon = OffsetDateTime::now_utc() + Duration::from_secs(1);
        let expiring = connect(&files, &tls, soon);
        let lasting = connect(&files, &tls, date_time_ymd(3001, 1, 1));
        tokio::spawn(Arc::clone(&tls).follow(Task::new("tls-reload")));
        let closed = timeout(Duration::from_secs(60), expiring).await;
        assert!(closed.is_ok(), "it is still open");
        assert!(lasting.now_or_never().is_none());
    }
}
