//! Decoding of one file with certificates, a private key or revocation lists.
//!
//! The parser tolerates what editors, shells and CI variables do to PEM: byte order marks anywhere,
//! UTF-16, indentation, quotes, a single line, escaped newlines, and an extra layer of base64. It
//! also accepts DER. For other formats, the error gives the command that converts the file. Errors
//! never quote the file, which may contain a private key.

use std::{
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
    sync::Arc,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer},
};
use x509_parser::{parse_x509_certificate, parse_x509_crl};

/// Maximum file size. Revocation lists of public CAs reach tens of megabytes.
const MAX_BYTES: u64 = 256 << 20;

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";
const DASHES: &str = "-----";

const CERTIFICATE: &str = "CERTIFICATE";
const CRL: &str = "X509 CRL";
const KEYS: [&str; 3] = ["PRIVATE KEY", "RSA PRIVATE KEY", "EC PRIVATE KEY"];
const ENCRYPTED_KEY: &str = "ENCRYPTED PRIVATE KEY";

/// Error for a certificate, key or revocation list file that cannot be used.
#[derive(Clone, Debug, thiserror::Error)]
pub enum TlsError {
    #[error("cannot read {}", path.display())]
    Unreadable {
        path: PathBuf,
        #[source]
        source: Arc<io::Error>,
    },
    #[error("{}: expected {expected}: {cause}", path.display())]
    Malformed {
        path: PathBuf,
        expected: &'static str,
        cause: String,
    },
    #[error("{} is not the key of the certificate in {}", key.display(), certificate.display())]
    OtherKey { key: PathBuf, certificate: PathBuf },
}

/// Reads all certificates in a file, at least one.
pub fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    PemFile::read(path)?.certificates()
}

/// Parses all certificates in `text`, and fails if there are none. Errors refer to the text as
/// `name`.
pub fn certificates_in(name: &str, text: &str) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let (path, bytes) = (name.into(), text.into());
    PemFile { path, bytes }.certificates()
}

/// Reads the CA certificates that a client should trust from a file, ignoring any other content.
pub fn read_cas(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    PemFile::read(path)?.cas()
}

/// Parses CA certificates from the output of [`encode`]. Returns an empty list if `text` is `None`.
pub fn parse_cas(text: Option<&str>) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let file = |text: &str| PemFile {
        path: "the CA".into(),
        bytes: text.into(),
    };
    text.map_or(Ok(Vec::new()), |text| file(text).cas())
}

/// Encodes certificates as PEM.
#[must_use]
pub fn encode(certificates: &[CertificateDer<'_>]) -> String {
    let section = |certificate: &CertificateDer<'_>| {
        let lines = certificate
            .chunks(48)
            .map(|it| BASE64_STANDARD.encode(it) + "\n");
        let lines: String = lines.collect();
        format!("{BEGIN}{CERTIFICATE}{DASHES}\n{lines}{END}{CERTIFICATE}{DASHES}\n")
    };
    certificates.iter().map(section).collect()
}

/// The content of a PEM or DER file, with its path for error messages.
#[derive(Clone, PartialEq, Eq)]
pub struct PemFile {
    pub path: PathBuf,
    pub bytes: Vec<u8>,
}

/// A PEM section, or a DER object together with its equivalent PEM label.
struct Section {
    label: String,
    /// The DER content, or the reason why it cannot be decoded.
    content: Result<Vec<u8>, &'static str>,
}

impl PemFile {
    pub fn read(path: &Path) -> Result<Self, TlsError> {
        let read = || {
            let mut bytes = Vec::new();
            File::open(path)?
                .take(MAX_BYTES + 1)
                .read_to_end(&mut bytes)?;
            match bytes.len() as u64 > MAX_BYTES {
                true => Err(io::Error::other("the file is larger than 256 MiB")),
                false => Ok(bytes),
            }
        };
        let bytes = read().map_err(|source| TlsError::Unreadable {
            path: path.to_owned(),
            source: Arc::new(source),
        })?;
        let path = path.to_owned();
        Ok(Self { path, bytes })
    }

    /// Returns all certificates in the file, and fails if there are none.
    pub fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        let found = self.all(&[CERTIFICATE], "a certificate")?;
        Ok(found.into_iter().map(CertificateDer::from).collect())
    }

    /// Returns the certificates that are usable as trust anchors, and fails if there are none.
    fn cas(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        let mut cas = self.certificates()?;
        cas.retain(|ca| RootCertStore::empty().add(ca.clone()).is_ok());
        match cas.is_empty() {
            true => Err(self.malformed("a CA certificate", "its certificates are damaged")),
            false => Ok(cas),
        }
    }

    /// Returns all revocation lists in the file, and fails if there are none.
    pub fn crls(&self) -> Result<Vec<CertificateRevocationListDer<'static>>, TlsError> {
        let found = self.all(&[CRL], "a certificate revocation list")?;
        Ok(found.into_iter().map(Into::into).collect())
    }

    /// Returns the first private key in the file. The format is detected from the content, since
    /// labels are sometimes edited by hand.
    pub fn key(&self) -> Result<PrivateKeyDer<'static>, TlsError> {
        let expected = "a private key";
        let first = self.all(&KEYS, expected)?.swap_remove(0);
        PrivateKeyDer::try_from(first)
            .map_err(|_| self.malformed(expected, "its format is not PKCS#8, PKCS#1 or SEC1"))
    }

    pub fn malformed(&self, expected: &'static str, cause: impl ToString) -> TlsError {
        TlsError::Malformed {
            path: self.path.clone(),
            expected,
            cause: cause.to_string(),
        }
    }

    /// Returns the content of all sections with one of these labels, and fails if there are none.
    fn all(&self, labels: &[&str], expected: &'static str) -> Result<Vec<Vec<u8>>, TlsError> {
        let is_wanted = |section: &Section| labels.contains(&section.label.as_str());
        let (wanted, others): (Vec<_>, _) = sections(&self.bytes).into_iter().partition(is_wanted);
        if wanted.is_empty() {
            return Err(self.malformed(expected, self.describe(&others, labels == KEYS)));
        }
        let contents = wanted.into_iter().map(|section| section.content);
        let contents: Result<_, _> = contents.collect();
        contents.map_err(|cause| self.malformed(expected, cause))
    }

    /// Describes what the file contains instead of the expected content, and how to convert it.
    fn describe(&self, sections: &[Section], wants_key: bool) -> String {
        let file = self.path.display();
        let has = |label: &str| sections.iter().any(|section| section.label == label);
        let convert = |what: &str, command: String| format!("{what}; convert it with `{command}`");
        let inform = match self.bytes.first() {
            Some(0x30) => " -inform DER",
            _ => "",
        };
        if wants_key && has(ENCRYPTED_KEY) {
            let command = format!("openssl pkey{inform} -in {file} -out plain.key");
            convert("the key is encrypted with a passphrase", command)
        } else if has("PKCS12") {
            let command = format!("openssl pkcs12 -in {file} -nodes -out converted.pem");
            convert("the file is a PKCS#12 archive", command)
        } else if has("JKS") {
            let command = format!(
                "keytool -importkeystore -srckeystore {file} -destkeystore converted.p12 \
                 -deststoretype PKCS12 && openssl pkcs12 -in converted.p12 -nodes -out converted.pem"
            );
            convert("the file is a Java keystore", command)
        } else if has("PKCS7") && !wants_key {
            let command =
                format!("openssl pkcs7{inform} -in {file} -print_certs -out converted.pem");
            convert("the file is a PKCS#7 bundle", command)
        } else if has("TRUSTED CERTIFICATE") && !wants_key {
            let command = format!("openssl x509 -in {file} -out converted.pem");
            convert("the certificate has OpenSSL's trust settings", command)
        } else if has("OPENSSH PRIVATE KEY") && wants_key {
            let command =
                format!("cp {file} converted.key && ssh-keygen -p -m PKCS8 -f converted.key");
            convert("the key is in the format of OpenSSH", command)
        } else if has("CERTIFICATE REQUEST") || has("NEW CERTIFICATE REQUEST") {
            "the file is a certificate signing request, which a CA has yet to sign".into()
        } else if has(CERTIFICATE) {
            "the file has only certificates".into()
        } else if KEYS.into_iter().any(has) || has(ENCRYPTED_KEY) {
            "the file has only a private key".into()
        } else if has("PUBLIC KEY") || has("RSA PUBLIC KEY") {
            "the file has only a public key".into()
        } else if has(CRL) {
            "the file has only a revocation list".into()
        } else if ascii(&self.bytes).trim().is_empty() {
            "the file is empty".into()
        } else {
            "there is none".into()
        }
    }
}

fn sections(bytes: &[u8]) -> Vec<Section> {
    let decode = |bytes: &[u8]| {
        let found = pem_sections(&ascii(bytes));
        match found.is_empty() {
            true => der_sections(bytes),
            false => found,
        }
    };
    let found = decode(bytes);
    match found.is_empty() {
        // Try base64-encoded content, as in a Kubernetes secret or a masked CI variable.
        true => base64(&ascii(bytes)).map_or(found, |bytes| decode(&bytes)),
        false => found,
    }
}

/// Extracts the ASCII characters of a file, since PEM contains no others. This drops byte order
/// marks and decodes UTF-16, even if `cat` has joined files with different encodings.
fn ascii(bytes: &[u8]) -> String {
    let ascii_bytes = bytes.iter().filter(|byte| (1..0x80).contains(*byte));
    let text: String = ascii_bytes.map(|&byte| char::from(byte)).collect();
    text.replace("\\r", "\r").replace("\\n", "\n")
}

fn pem_sections(text: &str) -> Vec<Section> {
    let mut sections = Vec::new();
    let mut parts = text.split(BEGIN);
    let mut before = parts.next().unwrap_or_default();
    for part in parts {
        // A section preceded by other text on its line is commented out. Such a CA must not become
        // trusted.
        let line = before.rsplit(['\n', '\r']).next().unwrap_or_default();
        let line = line.trim_matches([' ', '\t', '"', '\'']);
        let follows_section = line.ends_with(DASHES) && !line.starts_with('#');
        before = part;
        let Some((label, rest)) = part.split_once(DASHES) else {
            continue;
        };
        if !line.is_empty() && !follows_section {
            continue;
        }
        let content = match rest.split_once(END) {
            Some((body, _)) => base64(body).ok_or("a section is not valid base64"),
            None => Err("a section has no END line, so the file is incomplete"),
        };
        let label = match rest.trim_start().starts_with("Proc-Type: 4,ENCRYPTED") {
            true => ENCRYPTED_KEY.into(),
            false => label.into(),
        };
        sections.push(Section { label, content });
    }
    sections
}

fn base64(text: &str) -> Option<Vec<u8>> {
    let digits: String = text.split_ascii_whitespace().collect();
    BASE64_STANDARD.decode(digits).ok()
}

fn der_sections(mut bytes: &[u8]) -> Vec<Section> {
    let section = |label: &str, der: &[u8]| Section {
        label: label.into(),
        content: Ok(der.to_vec()),
    };
    let mut sections = Vec::new();
    loop {
        let certificate = parse_x509_certificate(bytes).map(|(rest, _)| (CERTIFICATE, rest));
        let next = certificate.or_else(|_| parse_x509_crl(bytes).map(|(rest, _)| (CRL, rest)));
        let Ok((label, rest)) = next else {
            sections.extend(der_label(bytes).map(|label| section(label, bytes)));
            return sections;
        };
        sections.push(section(label, &bytes[..bytes.len() - rest.len()]));
        bytes = rest;
    }
}

/// Recognizes binary formats other than certificates and revocation lists.
fn der_label(bytes: &[u8]) -> Option<&'static str> {
    /// 1.2.840.113549.1, below which the PKCS standards have their object identifiers.
    const PKCS: &[u8] = b"\x2a\x86\x48\x86\xf7\x0d\x01";
    let mut start = bytes.windows(PKCS.len() + 2).take(20);
    match start.find_map(|window| window.strip_prefix(PKCS)) {
        Some([7, 1]) => Some("PKCS12"),
        Some([7, 2]) => Some("PKCS7"),
        Some([5 | 12, _]) => Some(ENCRYPTED_KEY),
        _ if bytes.starts_with(b"\xfe\xed\xfe\xed") => Some("JKS"),
        _ => PrivateKeyDer::try_from(bytes).ok().map(|_| KEYS[0]),
    }
}
