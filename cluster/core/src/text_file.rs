//! Turns the files that users write into text. A file is UTF-8, unless a byte order mark declares
//! UTF-16, as in the files that PowerShell's `>` writes. Nothing is guessed or repaired.
//!
//! Lines may end in LF or CRLF. Errors never quote the file, which may contain a secret.

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

use encoding_rs::UTF_8;

/// Maximum size of a file with configuration, rules, keys or tokens.
pub const MAX_BYTES: u64 = 16 << 20;

/// Reads a text file of at most [`MAX_BYTES`]. Errors do not include the path.
pub fn read(path: &Path) -> io::Result<String> {
    read_from(File::open(path)?, MAX_BYTES)
}

/// Reads at most `limit` bytes of text.
pub fn read_from(source: impl Read, limit: u64) -> io::Result<String> {
    let mut bytes = Vec::new();
    source.take(limit + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > limit {
        return Err(invalid(format!("it is larger than {} MiB", limit >> 20)));
    }
    decode(&bytes)
}

/// Decodes text, without its byte order mark. Rejects what a parser could misread without noticing,
/// such as a line that it would skip because of a second mark.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let (text, encoding, is_malformed) = UTF_8.decode(bytes);
    for (index, line) in text.lines().enumerate() {
        let fault = if is_malformed && line.contains(char::REPLACEMENT_CHARACTER) {
            format!("is not {}", encoding.name())
        } else if line.contains('\0') {
            "has a zero byte, like UTF-16 without a byte order mark".to_owned()
        } else if line.starts_with('\u{feff}') {
            "starts with a second byte order mark, as if files were joined".to_owned()
        } else if line.trim_end().contains('\r') {
            "ends in CR instead of LF or CRLF".to_owned()
        } else {
            continue;
        };
        let number = index + 1;
        return Err(invalid(format!(
            "line {number} {fault}; save the file as plain UTF-8"
        )));
    }
    Ok(text.into_owned())
}

fn invalid(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::saved_forms::saved_forms;

    #[test]
    fn every_ordinary_encoding_reads_like_clean_text() {
        let clean = "key = \"größe \u{fffd}\"\nnext\n";
        for (form, bytes) in saved_forms(clean) {
            assert!(decode(&bytes).unwrap().lines().eq(clean.lines()), "{form}");
        }
    }

    #[test]
    fn anything_else_is_rejected_with_its_line_and_cause() {
        for (bytes, cause) in [
            (&b"s3cret\n# gr\xf6\xdfe\n"[..], "line 2 is not UTF-8"),
            (b"\xff\xfea\0b", "line 1 is not UTF-16LE"),
            (b"a\0b\0\n\0", "line 1 has a zero byte"),
            (b"\xff\xfe\0\0a\0\0\0", "line 1 has a zero byte"),
            (b"a\n\xef\xbb\xbfs3cret\n", "line 2 starts with a second"),
            (b"# comment\rs3cret\r", "line 1 ends in CR"),
        ] {
            let error = decode(bytes).unwrap_err().to_string();
            assert!(
                error.contains(cause) && !error.contains("s3cret"),
                "{error}"
            );
        }
        let error = read_from(io::repeat(b'a'), 1 << 20).unwrap_err();
        assert_eq!(error.to_string(), "it is larger than 1 MiB");
    }
}
