//! `weir certs show`: the certificates in the directory of a CA.

use std::path::Path;

use anyhow::Context;
use weir_admin::status::table;
use weir_auth::tls::{CertificateNames, authority, certificate_expiry};
use weir_core::{clock::seconds_until, types::units::display::duration_text};
use weir_net::pem::read_certificates;

use crate::cli::Output;

pub(super) fn show(dir: &Path, output: Output) -> anyhow::Result<()> {
    let entries = dir.read_dir();
    let entries = entries.with_context(|| format!("cannot read {}", dir.display()))?;
    let mut files: Vec<_> = entries
        .map(|entry| entry.map(|entry| entry.path()))
        .collect::<Result<_, _>>()?;
    files.retain(|file| !authority::is_record(file));
    files.sort();
    let listed: Vec<_> = files
        .iter()
        .filter_map(|file| CertificateRow::read(file))
        .collect();
    let rows = listed.iter().map(CertificateRow::row).collect();
    let text = table(["FILE", "NAMES", "EXPIRES"].map(str::to_owned), rows);
    output.report_indented(text.trim_end(), &listed);
    Ok(())
}

/// One row of the certificate listing.
#[derive(serde::Serialize)]
struct CertificateRow {
    file: String,
    names: Vec<String>,
    /// Expiry in Unix seconds.
    expires_at: u64,
}

impl CertificateRow {
    /// Reads the first certificate in a file. Returns `None` if the file has none.
    fn read(file: &Path) -> Option<Self> {
        let certificate = read_certificates(file).ok()?.swap_remove(0);
        let names = CertificateNames::of(&certificate);
        Some(Self {
            file: file.file_name()?.to_string_lossy().into_owned(),
            names: match names.alternative.is_empty() {
                true => Vec::from_iter(names.common),
                false => names.alternative,
            },
            expires_at: certificate_expiry(&certificate).ok()?,
        })
    }

    fn row(&self) -> [String; 3] {
        let expiry = match seconds_until(self.expires_at) {
            0 => "has expired".to_owned(),
            seconds => format!("in {}", duration_text(seconds)),
        };
        [self.file.clone(), self.names.join(", "), expiry]
    }
}
