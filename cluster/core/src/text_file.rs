//! Reads text files in the encodings that editors and shells produce: UTF-8 with or without a byte
//! order mark, and the UTF-16 that PowerShell's `>` writes.

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

/// Maximum size of a file with configuration, rules, keys, tokens or certificates.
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

/// Decodes text and removes byte order marks at the start of any line, since concatenated files
/// have one for each original file. Converts CR line endings to LF if the text contains no LF.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let text = match bytes {
        [0xff, 0xfe, ..] | [1..=0x7f, 0, 1..=0x7f, 0, ..] => utf16(bytes, u16::from_le_bytes)?,
        [0xfe, 0xff, ..] | [0, 1..=0x7f, 0, 1..=0x7f, ..] => utf16(bytes, u16::from_be_bytes)?,
        _ => utf8(bytes)?.to_owned(),
    };
    let text = match text.contains('\n') {
        true => text,
        false => text.replace('\r', "\n"),
    };
    let lines = text.split_inclusive('\n');
    Ok(lines
        .map(|line| line.trim_start_matches('\u{feff}'))
        .collect())
}

fn utf8(bytes: &[u8]) -> io::Result<&str> {
    std::str::from_utf8(bytes).map_err(|error| {
        let line = bytes[..error.valid_up_to()].split(|byte| *byte == b'\n');
        let line = line.count();
        invalid(format!("line {line} is not UTF-8; save the file as UTF-8"))
    })
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> io::Result<String> {
    let (pairs, rest) = bytes.as_chunks();
    let units: Vec<_> = pairs.iter().copied().map(unit).collect();
    let text = String::from_utf16(&units).ok().filter(|_| rest.is_empty());
    text.ok_or_else(|| invalid("it is not valid UTF-16; save the file as UTF-8".into()))
}

fn invalid(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_ordinary_encoding_reads_like_clean_text() {
        let text = "key = \"größe\"\nnext\n";
        let marked = format!("\u{feff}{text}");
        let wide = |text: &str, bytes: fn(u16) -> [u8; 2]| -> Vec<u8> {
            text.encode_utf16().flat_map(bytes).collect()
        };
        for bytes in [
            text.as_bytes().to_vec(),
            marked.clone().into_bytes(),
            text.replace('\n', "\r").into_bytes(),
            marked.replace("next", "\u{feff}next").into_bytes(),
            wide(&marked, u16::to_le_bytes),
            wide(&marked, u16::to_be_bytes),
            wide(text, u16::to_le_bytes),
            wide(text, u16::to_be_bytes),
        ] {
            assert_eq!(decode(&bytes).unwrap(), text, "{bytes:?}");
        }
    }

    #[test]
    fn what_is_not_text_is_rejected_with_its_cause() {
        for (bytes, cause) in [
            (&b"a\n# gr\xf6\xdfe\n"[..], "line 2 is not UTF-8"),
            (b"\xff\xfea\0b", "not valid UTF-16"),
        ] {
            let error = decode(bytes).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
        let error = read_from(io::repeat(b'a'), 1 << 20).unwrap_err();
        assert_eq!(error.to_string(), "it is larger than 1 MiB");
    }
}
