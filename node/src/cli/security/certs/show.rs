//! `weir certs show`: the certificates in the directory of a CA.

use std::{collections::HashSet, path::Path};

use anyhow::Context;
use weir_auth::tls::{CertificateNames, authority, certificate_expiry};
use weir_core::{clock::seconds_until, types::units::display::duration_text};
use weir_monitor::status::table;
use weir_net::pem::{PemFile, read_certificates};
use x509_parser::{parse_x509_certificate, parse_x509_crl};

use crate::cli::{Output, shared::terminal::warn_once};

/// The issuer and the serial number of each revoked certificate.
type Revoked = HashSet<(Vec<u8>, Vec<u8>)>;

pub(super) fn show(dir: &Path, output: Output) -> anyhow::Result<()> {
    let entries = dir.read_dir();
    let entries = entries.with_context(|| format!("cannot read {}", dir.display()))?;
    let mut files: Vec<_> = entries
        .map(|entry| entry.map(|entry| entry.path()))
        .collect::<Result<_, _>>()?;
    files.retain(|file| !authority::is_record(file));
    files.sort();
    let revoked = read_revoked(dir).unwrap_or_else(|error| {
        warn_once(&format!("revoked certificates are not marked: {error:#}"));
        Revoked::new()
    });
    let listed: Vec<_> = files
        .iter()
        .filter_map(|file| CertificateRow::read(file, &revoked))
        .collect();
    let rows = listed.iter().map(CertificateRow::row).collect();
    let text = table(["FILE", "NAMES", "EXPIRES"].map(str::to_owned), rows);
    output.report_indented(text.trim_end(), &listed);
    Ok(())
}

/// Reads the revocation list in a directory, if it has one. This does not need the CA's key.
fn read_revoked(dir: &Path) -> anyhow::Result<Revoked> {
    let file = dir.join(authority::REVOKED);
    let mut revoked = Revoked::new();
    if !file.exists() {
        return Ok(revoked);
    }
    for encoded in PemFile::read(&file)?.crls()? {
        let (_, list) = parse_x509_crl(&encoded)
            .with_context(|| format!("{} is not a revocation list", file.display()))?;
        for entry in list.iter_revoked_certificates() {
            revoked.insert((list.issuer().as_raw().to_vec(), entry.raw_serial().to_vec()));
        }
    }
    Ok(revoked)
}

/// One row of the certificate listing.
#[derive(serde::Serialize)]
struct CertificateRow {
    file: String,
    names: Vec<String>,
    /// Expiry in Unix seconds.
    expires_at: u64,
    #[serde(skip)]
    is_revoked: bool,
}

impl CertificateRow {
    /// Reads the first certificate in a file. Returns `None` if the file has none.
    fn read(file: &Path, revoked: &Revoked) -> Option<Self> {
        let certificate = read_certificates(file).ok()?.swap_remove(0);
        let names = CertificateNames::of(&certificate);
        let (_, parsed) = parse_x509_certificate(&certificate).ok()?;
        let id = (
            parsed.issuer().as_raw().to_vec(),
            parsed.raw_serial().to_vec(),
        );
        Some(Self {
            file: file.file_name()?.to_string_lossy().into_owned(),
            names: if names.alternative.is_empty() {
                Vec::from_iter(names.common)
            } else {
                names.alternative
            },
            expires_at: certificate_expiry(&certificate).ok()?,
            is_revoked: revoked.contains(&id),
        })
    }

    fn row(&self) -> [String; 3] {
        let expiry = match seconds_until(self.expires_at) {
            _ if self.is_revoked => "revoked".to_owned(),
            0 => "has expired".to_owned(),
            seconds => format!("in {}", duration_text(seconds)),
        };
        [self.file.clone(), self.names.join(", "), expiry]
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use weir_auth::tls::authority::{Authority, DAY, Purpose};

    use super::*;

    #[test]
    fn a_revoked_certificate_is_marked_and_its_replacement_is_not() {
        let dir = tempfile::tempdir().unwrap();
        assert!(read_revoked(dir.path()).unwrap().is_empty());
        let ca = Authority::open(dir.path()).unwrap();
        let [old, new] = ["old.crt", "new.crt"].map(|name| dir.path().join(name));
        for file in [&old, &new] {
            let issued = ca.issue_for(Purpose::Client, &["laptop".to_owned()], DAY);
            fs::write(file, issued.unwrap().certificate).unwrap();
        }
        ca.revoke(&read_certificates(&old).unwrap()).unwrap();

        let revoked = read_revoked(dir.path()).unwrap();
        let row = |file: &Path| CertificateRow::read(file, &revoked).unwrap().row();
        assert_eq!(row(&old)[2], "revoked");
        assert!(row(&new)[2].starts_with("in "));

        fs::write(ca.revoked(), "damaged").unwrap();
        assert!(read_revoked(dir.path()).is_err());
    }
}
