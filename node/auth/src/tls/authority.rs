//! A simple certificate authority stored in a directory, for operators who have no CA of their own.
//!
//! ```text
//! DIR/
//!   ca.pem      certificate of the CA: for clients, and tls.client_ca
//!   ca.key      its private key
//!   issued.pem  all certificates that it has issued, so that earlier ones can be revoked
//!   crl.pem     revoked certificates: for tls.client_crl
//! ```
//!
//! Private keys are readable only by their owner. Files are replaced atomically, so a node that
//! reads one concurrently sees either the old or the new content.

use std::{
    fs::{self, OpenOptions},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context, ensure};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    RevokedCertParams, SerialNumber,
};
use rustls::pki_types::CertificateDer;
use weir_core::{
    clock::{system_now, unix_now},
    text_file,
    types::units::display::time_text,
};
use weir_net::pem::PemFile;
use x509_parser::{parse_x509_certificate, parse_x509_crl};

use super::{CertificateNames, expiry::earliest_expiry, read_certificates};

/// The common name of the CAs created here, without the suffix that makes each unique.
pub(super) const CA_NAME: &str = "Weir CA for servers and clients";

const CA_CERTIFICATE: &str = "ca.pem";
const CA_KEY: &str = "ca.key";
const ISSUED: &str = "issued.pem";
/// The file name of the revocation list.
pub const REVOKED: &str = "crl.pem";

/// The file mode of certificates. Files that contain a private key use `PRIVATE`.
pub const PUBLIC: u32 = 0o644;
pub const PRIVATE: u32 = 0o600;

pub const DAY: Duration = Duration::from_secs(86_400);
/// The lifetime of the CA and of its revocation lists, in days.
pub const CA_DAYS: u32 = 3_650;
/// The time by which certificates are backdated, so that machines with a slow clock accept them.
const CLOCK_SKEW: Duration = Duration::from_secs(3_600);

/// Returns `true` if a certificate file with this name would overwrite one of the CA's own files.
pub fn is_reserved(name: &str) -> bool {
    let own = [CA_CERTIFICATE, CA_KEY, ISSUED, REVOKED].map(Path::new);
    own.iter()
        .any(|file| file.file_stem() == Some(name.as_ref()))
}

/// A certificate authority whose key and records are stored in a directory.
pub struct Authority {
    dir: PathBuf,
    issuer: Issuer<'static, KeyPair>,
}

/// Returns `true` if `file` is where a CA stores copies of the certificates that it has issued.
pub fn is_record(file: &Path) -> bool {
    file.ends_with(ISSUED)
}

/// The purpose of a certificate. Verifiers reject it for any other use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Purpose {
    Server,
    Client,
}

/// A certificate and its private key, both PEM.
pub struct Issued {
    pub certificate: String,
    pub key: String,
}

impl Authority {
    /// Returns `true` if the directory contains a CA.
    pub fn is_in(dir: &Path) -> bool {
        dir.join(CA_KEY).exists()
    }

    /// Opens the CA in a directory, or creates one.
    pub fn open(dir: &Path) -> anyhow::Result<Self> {
        let certificate = dir.join(CA_CERTIFICATE);
        let key = dir.join(CA_KEY);
        if !Self::is_in(dir) {
            ensure!(
                !certificate.exists(),
                "{} has no ca.key next to it: specify the directory of the CA that issued your \
                 certificates, or an empty one for a new CA",
                certificate.display()
            );
            create(dir)?;
        }
        let key = KeyPair::from_pem(&read(&key)?)
            .with_context(|| format!("{} is not a private key", key.display()))?;
        let issuer = Issuer::from_ca_cert_pem(&read(&certificate)?, key)
            .with_context(|| format!("{} is not a certificate", certificate.display()))?;
        let dir = dir.to_owned();
        let authority = Self { dir, issuer };
        if !authority.revoked().exists() {
            authority.write_revoked(Vec::new())?;
        }
        Ok(authority)
    }

    /// Returns the Unix time in seconds at which the CA in a directory expires.
    pub fn expiry(dir: &Path) -> anyhow::Result<u64> {
        let file = dir.join(CA_CERTIFICATE);
        let expiry = earliest_expiry(&read_certificates(&file)?);
        expiry.with_context(|| format!("{} is not a certificate", file.display()))
    }

    /// Returns the path of the CA's own certificate.
    pub fn certificate(&self) -> PathBuf {
        self.dir.join(CA_CERTIFICATE)
    }

    /// Returns the path of the revocation list. The file is created with the CA, so that nodes can
    /// be configured with it before anything is revoked.
    pub fn revoked(&self) -> PathBuf {
        self.dir.join(REVOKED)
    }

    /// Issues a certificate for these host names, IP addresses or people. The certificate expires
    /// no later than the CA, because clients would reject it after that.
    pub fn issue_for(
        &self,
        purpose: Purpose,
        names: &[String],
        lifetime: Duration,
    ) -> anyhow::Result<Issued> {
        let end = Self::expiry(&self.dir)?;
        ensure!(
            unix_now() < end,
            "the CA in {} expired at {}; create another by naming an empty directory with --dir",
            self.dir.display(),
            time_text(end)
        );
        let mut params = CertificateParams::new(names)?;
        set_validity(&mut params, lifetime);
        params.not_after = params
            .not_after
            .min((UNIX_EPOCH + Duration::from_secs(end)).into());
        let first = names.first().context("a certificate needs a name")?;
        params.distinguished_name.push(DnType::CommonName, first);
        params.extended_key_usages = vec![match purpose {
            Purpose::Server => ExtendedKeyUsagePurpose::ServerAuth,
            Purpose::Client => ExtendedKeyUsagePurpose::ClientAuth,
        }];
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate()?;
        let certificate = params.signed_by(&key, &self.issuer)?.pem();
        let issued = self.dir.join(ISSUED);
        let before = if issued.exists() {
            read(&issued)?
        } else {
            String::new()
        };
        write(&issued, &(before + &certificate), PUBLIC)?;
        Ok(Issued {
            certificate,
            key: key.serialize_pem(),
        })
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn issue(&self, purpose: Purpose, names: &[String], days: u32) -> anyhow::Result<Issued> {
        self.issue_for(purpose, names, days * DAY)
    }

    /// Returns the certificates that were issued for a name.
    pub fn issued_for(&self, name: &str) -> anyhow::Result<Vec<CertificateDer<'static>>> {
        let issued = self.dir.join(ISSUED);
        let all = if issued.exists() {
            read_certificates(&issued)?
        } else {
            Vec::new()
        };
        let is_it = |certificate: &CertificateDer<'_>| {
            let known = CertificateNames::of(certificate);
            known.common.as_deref() == Some(name)
        };
        Ok(all.into_iter().filter(is_it).collect())
    }

    /// Adds certificates to the revocation list.
    pub fn revoke(&self, certificates: &[CertificateDer<'_>]) -> anyhow::Result<()> {
        let mut revoked_certs = self.revoked_before()?;
        for certificate in certificates {
            let (_, parsed) = parse_x509_certificate(certificate)?;
            let serial_number = SerialNumber::from_slice(parsed.raw_serial());
            if revoked_certs
                .iter()
                .any(|known| known.serial_number == serial_number)
            {
                continue;
            }
            revoked_certs.push(RevokedCertParams {
                serial_number,
                revocation_time: system_now().into(),
                reason_code: None,
                invalidity_date: None,
            });
        }
        self.write_revoked(revoked_certs)
    }

    fn write_revoked(&self, revoked_certs: Vec<RevokedCertParams>) -> anyhow::Result<()> {
        let now = system_now();
        let list = CertificateRevocationListParams {
            this_update: now.into(),
            next_update: (now + CA_DAYS * DAY).into(),
            crl_number: SerialNumber::from(revoked_certs.len() as u64),
            issuing_distribution_point: None,
            revoked_certs,
            key_identifier_method: KeyIdMethod::Sha256,
        };
        write(
            &self.revoked(),
            &list.signed_by(&self.issuer)?.pem()?,
            PUBLIC,
        )
    }

    fn revoked_before(&self) -> anyhow::Result<Vec<RevokedCertParams>> {
        let lists = PemFile::read(&self.revoked())?.crls()?;
        let (_, list) = parse_x509_crl(&lists[0])?;
        let revoked = list
            .iter_revoked_certificates()
            .map(|revoked| RevokedCertParams {
                serial_number: SerialNumber::from_slice(revoked.raw_serial()),
                revocation_time: revoked.revocation_date.to_datetime(),
                reason_code: None,
                invalidity_date: None,
            });
        Ok(revoked.collect())
    }
}

fn create(dir: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let mut params = ca(CA_NAME);
    set_validity(&mut params, CA_DAYS * DAY);
    let key = KeyPair::generate()?;
    let certificate = params.self_signed(&key)?;
    write(&dir.join(CA_CERTIFICATE), &certificate.pem(), PUBLIC)?;
    // Write the key last, because its presence marks the CA as complete.
    write(&dir.join(CA_KEY), &key.serialize_pem(), PRIVATE)
}

/// Returns the parameters of a CA that issues only leaf certificates and does not expire. Its name
/// gets a random suffix, since verifiers find a CA's revocation list by its subject.
pub(super) fn ca(name: &str) -> CertificateParams {
    let name = format!("{name} {:016x}", rand::random::<u64>());
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn set_validity(params: &mut CertificateParams, lifetime: Duration) {
    let now = system_now();
    params.not_before = (now - CLOCK_SKEW).into();
    params.not_after = (now + lifetime).into();
}

/// Reads a file as text, and adds its path to any error.
pub(crate) fn read(path: &Path) -> anyhow::Result<String> {
    let text = fs::read(path).and_then(|bytes| text_file::decode(&bytes));
    text.with_context(|| format!("cannot read {}", path.display()))
}

/// Writes a file atomically and durably, with the permissions in `mode`.
pub fn write(path: &Path, text: &str, mode: u32) -> anyhow::Result<()> {
    let new = path.with_extension("new");
    let writing = || -> io::Result<()> {
        // A temporary file left by a crash may have different permissions.
        match fs::remove_file(&new) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let mut options = OpenOptions::new();
        let options = options.write(true).create_new(true).mode(mode);
        let mut file = options.open(&new)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&new, path)?;
        let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
        fs::File::open(dir.unwrap_or(Path::new(".")))?.sync_all()
    };
    writing().with_context(|| format!("cannot write {}", path.display()))
}
