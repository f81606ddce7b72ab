//! Reads certificates from text that a cluster has stored, such as `keys_ca` in its access rules.
//!
//! Releases before 2.0 stored that text as it was written: indented, in quotes, on one line, with
//! escaped line breaks, or in base64 once more. Stored rules must always load, also from a backup, so
//! these forms are still read here, although a file in one of them is rejected.

use base64::{Engine, prelude::BASE64_STANDARD};

use super::{BEGIN, END, PemFile, is_der};

/// Returns a plain file with the certificates in `text`. Its errors refer to it as `name`.
pub(super) fn file(name: &str, text: &str) -> PemFile {
    let text = ascii(text.as_bytes());
    let bytes = match BASE64_STANDARD.decode(without_whitespace(&text)) {
        Ok(bytes) if is_der(&bytes) => bytes,
        Ok(bytes) => plain_pem(ascii(&bytes)).into_bytes(),
        Err(_) => plain_pem(text).into_bytes(),
    };
    let path = name.into();
    PemFile { path, bytes }
}

/// Returns the ASCII characters, with real line breaks instead of escaped ones.
fn ascii(bytes: &[u8]) -> String {
    let ascii_bytes = bytes.iter().filter(|byte| (1..0x80).contains(*byte));
    let text: String = ascii_bytes.map(|&byte| char::from(byte)).collect();
    text.replace("\\r", "\r").replace("\\n", "\n")
}

/// Returns the certificate sections with their markers on lines of their own, or else `text`.
fn plain_pem(text: String) -> String {
    let mut plain = String::new();
    let mut parts = text.split(BEGIN);
    let mut before = parts.next().unwrap_or_default();
    for part in parts {
        // A section that follows other text on its line is commented out, and must not be trusted.
        let line = before.rsplit(['\n', '\r']).next().unwrap_or_default();
        let line = line.trim_matches([' ', '\t', '"', '\'']);
        let is_active = line.is_empty() || (line.ends_with("-----") && !line.starts_with('#'));
        before = part;
        if is_active && let Some(rest) = part.strip_prefix("CERTIFICATE-----") {
            plain += &format!("{BEGIN}CERTIFICATE-----\n");
            if let Some((body, _)) = rest.split_once(END) {
                plain += &format!("{}\n{END}CERTIFICATE-----\n", without_whitespace(body));
            }
        }
    }
    if plain.is_empty() { text } else { plain }
}

fn without_whitespace(text: &str) -> String {
    text.split_ascii_whitespace().collect()
}
