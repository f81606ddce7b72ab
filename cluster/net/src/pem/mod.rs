//! Decoding of one file with certificates, a private key or revocation lists.
//!
//! A file is PEM, which rustls parses, or DER. Nothing is repaired. Errors never quote the content
//! of a section, which may be a private key.

mod stored;

use std::{
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
    sync::Arc,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use rustls::{
    RootCertStore,
    pki_types::{
        CertificateDer, CertificateRevocationListDer, PrivateKeyDer,
        pem::{self, PemObject},
    },
};
use weir_core::text_file;
use x509_parser::{parse_x509_certificate, parse_x509_crl};

/// Maximum file size. Revocation lists of public CAs reach tens of megabytes.
const MAX_BYTES: u64 = 256 << 20;

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";

const NO_END: &str =
    "a section has no END line, so the file is incomplete or has lost its line breaks";
const OTHER_DER: &str = "the file is binary, and holds something else; convert a PKCS#12 archive, a \
                         PKCS#7 bundle or an encrypted key to PEM with `openssl`";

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

/// Parses all certificates in a text that the cluster stores, and fails if there are none. Errors
/// refer to the text as `name`.
pub fn certificates_in(name: &str, text: &str) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    stored::file(name, text).certificates()
}

/// Reads the CA certificates that a client should trust from a file, ignoring any other content.
pub fn read_cas(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    PemFile::read(path)?.cas()
}

/// Parses CA certificates that the cluster stores. Returns an empty list if `text` is `None`.
pub fn parse_cas(text: Option<&str>) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    text.map_or(Ok(Vec::new()), |text| stored::file("the CA", text).cas())
}

/// Encodes certificates as PEM.
#[must_use]
pub fn encode(certificates: &[CertificateDer<'_>]) -> String {
    let section = |certificate: &CertificateDer<'_>| {
        let lines = certificate
            .chunks(48)
            .map(|chunk| BASE64_STANDARD.encode(chunk) + "\n");
        let lines: String = lines.collect();
        format!("{BEGIN}CERTIFICATE-----\n{lines}{END}CERTIFICATE-----\n")
    };
    certificates.iter().map(section).collect()
}

/// The content of a PEM or DER file, with its path for error messages.
#[derive(Clone, PartialEq, Eq)]
pub struct PemFile {
    pub path: PathBuf,
    pub bytes: Vec<u8>,
}

impl PemFile {
    pub fn read(path: &Path) -> Result<Self, TlsError> {
        let read = || {
            let mut bytes = Vec::new();
            File::open(path)?
                .take(MAX_BYTES + 1)
                .read_to_end(&mut bytes)?;
            if bytes.len() as u64 > MAX_BYTES {
                return Err(io::Error::other("the file is larger than 256 MiB"));
            }
            Ok(bytes)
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
        let found = if is_der(&self.bytes) {
            parse_der(&self.bytes, |der| Some(parse_x509_certificate(der).ok()?.0))
        } else {
            parse_pem(&self.bytes)
        };
        found.map_err(|cause| self.malformed("a certificate", cause))
    }

    /// Returns the certificates that are usable as trust anchors, and fails if there are none.
    pub fn cas(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        let mut cas = self.certificates()?;
        cas.retain(|ca| RootCertStore::empty().add(ca.clone()).is_ok());
        if cas.is_empty() {
            return Err(self.malformed("a CA certificate", "its certificates are damaged"));
        }
        Ok(cas)
    }

    /// Returns all revocation lists in the file, and fails if there are none.
    pub fn crls(&self) -> Result<Vec<CertificateRevocationListDer<'static>>, TlsError> {
        let found = if is_der(&self.bytes) {
            parse_der(&self.bytes, |der| Some(parse_x509_crl(der).ok()?.0))
        } else {
            parse_pem(&self.bytes)
        };
        found.map_err(|cause| self.malformed("a certificate revocation list", cause))
    }

    /// Returns the first private key in the file.
    pub fn key(&self) -> Result<PrivateKeyDer<'static>, TlsError> {
        let expected = "a private key";
        if is_der(&self.bytes) {
            let key = PrivateKeyDer::try_from(self.bytes.clone());
            return key.map_err(|_| self.malformed(expected, OTHER_DER));
        }
        match parse_pem::<PrivateKeyDer<'static>>(&self.bytes) {
            Ok(mut keys) => Ok(keys.swap_remove(0)),
            Err(_)
                if text_file::decode(&self.bytes).is_ok_and(|text| text.contains("ENCRYPTED")) =>
            {
                let cause = format!(
                    "the key is encrypted with a passphrase; convert it with `openssl pkey -in {} \
                     -out plain.key`",
                    self.path.display()
                );
                Err(self.malformed(expected, cause))
            }
            Err(cause) => Err(self.malformed(expected, cause)),
        }
    }

    pub fn malformed(&self, expected: &'static str, cause: impl ToString) -> TlsError {
        TlsError::Malformed {
            path: self.path.clone(),
            expected,
            cause: cause.to_string(),
        }
    }
}

/// Returns the sections of type `T`, at least one, or the reason why there are none.
fn parse_pem<T: PemObject>(bytes: &[u8]) -> Result<Vec<T>, String> {
    let text = text_file::decode(bytes).map_err(|error| error.to_string())?;
    let labels = section_labels(&text)?;
    let found: Result<Vec<T>, _> = T::pem_slice_iter(text.as_bytes()).collect();
    // The messages of rustls quote the offending line, which may be a whole key.
    let found = found.map_err(|error| match error {
        pem::Error::MissingSectionEnd { .. } => NO_END,
        pem::Error::IllegalSectionStart { .. } => "a BEGIN line does not end in five dashes",
        pem::Error::Base64Decode(_) => "a section is not valid base64",
        _ => "a section cannot be read",
    })?;
    if !found.is_empty() {
        Ok(found)
    } else if let Some(label) = labels.first() {
        Err(format!("there is none; the first section is {label:?}"))
    } else if text.trim().is_empty() {
        Err("the file is empty".into())
    } else {
        Err("there is none, because no line starts with -----BEGIN".into())
    }
}

/// Returns the label of each section. Rejects the sections that rustls would silently skip or merge,
/// because a lost revocation list would admit the certificates on it.
fn section_labels(text: &str) -> Result<Vec<&str>, String> {
    let mut labels = Vec::new();
    let mut is_open = false;
    for (index, line) in text.lines().enumerate() {
        if let Some(rest) = line.strip_prefix(BEGIN) {
            if is_open {
                return Err(NO_END.into());
            }
            is_open = true;
            labels.extend(rest.split('-').next());
        } else if line.contains(BEGIN) && !line.trim_start().starts_with('#') {
            let number = index + 1;
            return Err(format!(
                "line {number} has spaces or other text before -----BEGIN, which must start a line"
            ));
        } else if line.starts_with(END) {
            is_open = false;
        }
    }
    Ok(labels)
}

/// Returns `true` for an ASN.1 sequence that is long, or that starts with an integer, as the short
/// keys do. No text begins in either way.
fn is_der(bytes: &[u8]) -> bool {
    matches!(bytes, [0x30, 0x81..=0x84, ..] | [0x30, _, 0x02, ..])
}

/// Splits a file into DER objects. `skip` parses one of them, and returns the bytes after it.
fn parse_der<T: From<Vec<u8>>>(
    mut bytes: &[u8],
    skip: fn(&[u8]) -> Option<&[u8]>,
) -> Result<Vec<T>, String> {
    let mut found = Vec::new();
    while !bytes.trim_ascii().is_empty() {
        let rest = skip(bytes).ok_or(OTHER_DER)?;
        found.push(T::from(bytes[..bytes.len() - rest.len()].to_vec()));
        bytes = rest;
    }
    Ok(found)
}

#[cfg(test)]
mod tests;
