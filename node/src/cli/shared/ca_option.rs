//! The options that give the CA certificates of an upstream or a bucket.

use std::path::Path;

use weir_net::pem::{self, PemFile};

/// Returns `true` if the value of such an option is PEM text instead of the name of a file.
pub(crate) fn is_pem(value: &str) -> bool {
    value.contains("-----BEGIN ")
}

/// Reads the certificates as PEM. Omits any private key in the same file, because the result
/// becomes replicated state.
pub(crate) fn read_ca(value: &Path) -> anyhow::Result<String> {
    let certificates = match value.to_str().filter(|text| is_pem(text)) {
        Some(text) => {
            let inline = PemFile {
                path: "the CA".into(),
                bytes: text.into(),
            };
            inline.cas()?
        }
        None => pem::read_cas(value)?,
    };
    Ok(pem::encode(&certificates))
}
