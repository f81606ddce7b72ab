//! Protects: certificates and keys are read in every ordinary form, and for any other form the
//! error names the file and the cause. Needs `openssl`.

use std::{fs, path::PathBuf, process::Command};

use rcgen::{
    BasicConstraints, Certificate, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, date_time_ymd,
};
use tempfile::TempDir;
use time::OffsetDateTime;
use weir_core::{clock::unix_now, testing::saved_forms::saved_forms};

use super::{
    Tls,
    authority::{self, Authority, Purpose},
    certificate_expiry, check, read_certificates, read_identity,
};
use crate::tls::TlsConfig;

/// A leaf, an intermediate CA and a root, with the key of the leaf.
struct Chain {
    dir: TempDir,
    links: [Certificate; 3],
    key: KeyPair,
}

impl Chain {
    fn new(change: fn(&mut CertificateParams)) -> Self {
        let ca = |name: &str| {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, name);
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            (params, KeyPair::generate().unwrap())
        };
        let (params, key) = ca("root");
        let root = params.self_signed(&key).unwrap();
        let issuer = Issuer::new(params, key);
        let (params, key) = ca("intermediate");
        let middle = params.signed_by(&key, &issuer).unwrap();
        let issuer = Issuer::new(params, key);
        let mut params = CertificateParams::new(["cache.example".to_owned()]).unwrap();
        change(&mut params);
        let key = KeyPair::generate().unwrap();
        let links = [params.signed_by(&key, &issuer).unwrap(), middle, root];
        let dir = tempfile::tempdir().unwrap();
        let chain = Self { dir, links, key };
        chain.put("leaf.pem", chain.links[0].pem());
        chain.put("key.pem", chain.key.serialize_pem());
        chain
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn put(&self, name: &str, bytes: impl AsRef<[u8]>) -> PathBuf {
        fs::write(self.path(name), bytes).unwrap();
        self.path(name)
    }

    fn run(&self, command: &str) {
        let mut shell = Command::new("sh");
        let output = shell.args(["-c", command]).current_dir(&self.dir).output();
        let output = output.unwrap();
        assert!(output.status.success(), "{command}: {output:?}");
    }

    fn config(&self) -> TlsConfig {
        TlsConfig {
            certificate: Some(self.path("leaf.pem")),
            key: Some(self.path("key.pem")),
            ..TlsConfig::default()
        }
    }
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn pem_is_read_however_it_was_saved_and_in_any_order() {
        let chain = Chain::new(|_| {});
        let expected = Vec::from_iter(chain.links.iter().map(|link| link.der().clone()));
        for order in [[0, 1, 2], [2, 1, 0], [1, 0, 2], [0, 2, 1]] {
            let joined = order.map(|index| chain.links[index].pem()).concat();
            let chains = saved_forms(joined.trim_end());
            let keys = saved_forms(&chain.key.serialize_pem());
            for ((form, saved_chain), (_, saved_key)) in chains.into_iter().zip(keys) {
                let file = chain.put("leaf.pem", saved_chain);
                let key = chain.put("key.pem", saved_key);
                let (read, key) = read_identity(&file, &key).expect(form);
                assert_eq!(read, expected, "{form} {order:?}");
                assert_eq!(key.secret_der(), chain.key.serialize_der(), "{form}");
                assert!(Tls::load(&chain.config(), None).expect(form).is_some());
            }
        }
    }

    #[test]
    #[ignore = "slow"]
    fn der_is_read() {
        let chain = Chain::new(|_| {});
        let der = chain.links[0].der();
        let key = chain.put("key.der", chain.key.serialize_der());
        let (read, _) = read_identity(&chain.put("leaf.der", der), &key).unwrap();
        assert_eq!(read, std::slice::from_ref(der));
        let ca = Authority::open(&chain.path("ca")).unwrap();
        chain.run("openssl crl -in ca/crl.pem -outform DER -out crl.der");
        let config = TlsConfig {
            client_ca: Some(ca.certificate()),
            client_crl: Some(chain.path("crl.der")),
            ..chain.config()
        };
        assert_eq!(check(&config), Default::default());
    }

    #[test]
    #[ignore = "slow"]
    fn a_ca_that_is_commented_out_is_not_trusted() {
        let chain = Chain::new(|_| {});
        let [_, old, new] = chain.links.each_ref().map(Certificate::pem);
        let every_line: String = old.lines().map(|line| format!("# {line}\n")).collect();
        for old in [every_line, format!("#{old}")] {
            let read = read_certificates(&chain.put("cas.pem", old + &new)).unwrap();
            assert_eq!(read, [chain.links[2].der().clone()]);
        }
    }

    #[test]
    #[ignore = "slow"]
    fn an_unusable_file_is_named_with_its_cause() {
        let chain = Chain::new(|_| {});
        let request = "openssl req -new -key key.pem -subj /CN=a";
        let version_1 = format!("{request} | openssl x509 -req -signkey key.pem");
        let encrypt = "openssl pkcs8 -topk8 -in key.pem -passout pass:word";
        let encrypt_der = format!("{encrypt} -outform DER");
        let bundle = "openssl crl2pkcs7 -nocrl -certfile leaf.pem";
        let bundle_der = format!("{bundle} -outform DER");
        for (is_key, create, cause) in [
            (true, encrypt, "encrypted"),
            (true, &encrypt_der, "encrypted"),
            (
                true,
                "openssl ec -in key.pem -aes128 -passout pass:word",
                "encrypted",
            ),
            (true, "openssl pkey -in key.pem -pubout", "PUBLIC KEY"),
            (true, "openssl genrsa 1024", "unsupported type"),
            (true, "cat leaf.pem", "CERTIFICATE"),
            (
                false,
                "openssl pkcs12 -export -in leaf.pem -inkey key.pem -passout pass:word",
                "PKCS#12",
            ),
            (false, bundle, "PKCS7"),
            (false, &bundle_der, "PKCS#7"),
            (
                false,
                "openssl x509 -in leaf.pem -trustout",
                "TRUSTED CERTIFICATE",
            ),
            (false, request, "CERTIFICATE REQUEST"),
            (false, "cat key.pem", "PRIVATE KEY"),
            (false, "head -n 3 leaf.pem", "no END line"),
            (false, "sed '2s/./?/' leaf.pem", "not valid base64"),
            (false, "sed 3d leaf.pem", "damaged"),
            (false, "echo", "empty"),
            (false, &version_1, "version 1"),
        ] {
            chain.run(&format!("{create} > other"));
            let read = |name: &str| {
                if is_key {
                    read_identity(&chain.path("leaf.pem"), &chain.path(name))
                } else {
                    read_identity(&chain.path(name), &chain.path("key.pem"))
                }
            };
            let error = match read("other") {
                // OpenSSL 3.2 and later create no version 1 certificates.
                Ok(_) if cause == "version 1" => continue,
                read => read.expect_err(create).to_string(),
            };
            assert!(
                error.contains("other: ") && error.contains(cause),
                "{create}: {error}"
            );
            if let Some((_, command)) = error.split_once("convert it with `") {
                let command = command.trim_end_matches('`');
                chain.run(&format!("{command} -passin pass:word"));
                read(command.rsplit(' ').next().unwrap()).expect(command);
            }
        }
    }

    #[test]
    #[ignore = "slow"]
    fn the_check_warns_of_a_certificate_that_clients_reject() {
        type Change = fn(&mut CertificateParams);
        let faults: [(Change, &str); 4] = [
            (
                |leaf| leaf.not_after = date_time_ymd(2001, 1, 1),
                "expired at 2001-01-01",
            ),
            (
                |leaf| leaf.not_before = date_time_ymd(3001, 1, 1),
                "not valid before 3001",
            ),
            (|leaf| leaf.subject_alt_names.clear(), "subjectAltName"),
            (
                |leaf| leaf.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth],
                "serverAuth",
            ),
        ];
        for (change, expected) in faults {
            let findings = check(&Chain::new(change).config());
            assert_eq!(
                (findings.errors.len(), findings.warnings.len()),
                (0, 1),
                "{findings:?}"
            );
            assert!(findings.warnings[0].contains(expected), "{findings:?}");
        }
    }

    /// Writes `ca.pem` and `ca.key` for a CA that expires at the Unix time `end`, and returns the
    /// certificate.
    fn ca_until(chain: &Chain, end: u64) -> String {
        let mut params = authority::ca("ending");
        let key = KeyPair::generate().unwrap();
        params.not_after = OffsetDateTime::from_unix_timestamp(end.cast_signed()).unwrap();
        let pem = params.self_signed(&key).unwrap().pem();
        chain.put("ca.key", key.serialize_pem());
        chain.put("ca.pem", &pem);
        pem
    }

    #[test]
    #[ignore = "slow"]
    fn the_expiry_of_every_ca_is_reported_and_checked() {
        let chain = Chain::new(|_| {});
        let end = unix_now() + 86_400;
        chain.put("leaf.pem", chain.links[0].pem() + &ca_until(&chain, end));
        let cas = chain.links[2].pem() + &ca_until(&chain, end + 1);
        let config = TlsConfig {
            client_ca: Some(chain.put("clients.pem", cas)),
            ..chain.config()
        };
        let report = Tls::load(&config, None).unwrap().unwrap().report();
        assert_eq!(
            (report.expires_at, report.client_ca_expires_at),
            (end, Some(end + 1))
        );
        let warnings = check(&config).warnings;
        let keys = warnings
            .iter()
            .filter_map(|warning| Some(warning.split_once(": the CA \"CN=ending")?.0));
        assert!(
            keys.eq(["tls.certificate", "tls.client_ca"]),
            "{warnings:?}"
        );
    }

    #[test]
    #[ignore = "slow"]
    fn no_certificate_outlives_its_ca() {
        let chain = Chain::new(|_| {});
        let end = unix_now() + 86_400;
        let issue = |end| {
            ca_until(&chain, end);
            Authority::open(chain.dir.path())?.issue(Purpose::Server, &["a".into()], 365)
        };
        let issued = read_certificates(&chain.put("a.pem", issue(end).unwrap().certificate));
        assert_eq!(certificate_expiry(&issued.unwrap()[0]), Ok(end));
        let error = issue(86_400).err().unwrap().to_string();
        assert!(error.contains("expired at 1970-01-02"), "{error}");
    }

    #[test]
    #[ignore = "slow"]
    fn the_check_reports_every_file_also_with_names() {
        let chain = Chain::new(|_| {});
        let findings = check(&TlsConfig {
            names: vec!["cache.example".into()],
            client_ca: Some(chain.path("missing.pem")),
            client_crl: Some(chain.put("crl.pem", "")),
            ..TlsConfig::default()
        });
        let [ca, crl] = &findings.errors[..] else {
            panic!("{findings:?}");
        };
        assert!(ca.starts_with("tls.client_ca: cannot read"), "{ca}");
        assert!(
            crl.starts_with("tls.client_crl: ") && crl.ends_with("the file is empty"),
            "{crl}"
        );
    }
}

#[test]
fn a_listed_client_certificate_without_a_name_gets_a_warning() {
    let chain =
        Chain::new(|params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth]);
    let warnings = |params: CertificateParams| {
        let client = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        let config = TlsConfig {
            client_certificates: Some(chain.put("clients.pem", client.pem())),
            ..chain.config()
        };
        check(&config).warnings.concat()
    };
    let mut params = CertificateParams::default();
    assert_eq!(warnings(params.clone()), "");
    params.distinguished_name.remove(DnType::CommonName);
    params.distinguished_name.push(DnType::CountryName, "DE");
    assert!(warnings(params).contains("has no name for access rules"));
}
