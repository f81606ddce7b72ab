//! Parses blob arguments: a digest in any common notation, or a file to hash.

use std::{
    fs::File,
    io::{self, Read},
};

use anyhow::Context;
use weir_core::{
    DigestFunction,
    types::{digest::hash_of_hex, hasher::Hasher},
};
use weir_proto::cluster::BlobHashes;
use weir_state::ContentHash;

/// Returns the hashes of each blob. An argument that looks like a digest is taken as one; `./NAME`
/// is always a file.
pub(super) fn resolve(arguments: &[String]) -> anyhow::Result<Vec<BlobHashes>> {
    let resolve = |argument: &String| {
        let (hashes, size) = match (parse_digest(argument), argument.as_str()) {
            (Some(hash), _) => (vec![hash], None),
            (None, "-") => hash_all(io::stdin().lock()).context("cannot read standard input")?,
            (None, path) => File::open(path).and_then(hash_all).with_context(|| {
                format!(
                    "{path:?} is neither a digest (64 hex digits, with or without /SIZE) nor a \
                     readable file"
                )
            })?,
        };
        let hashes = hashes.iter().map(ContentHash::to_string).collect();
        Ok(BlobHashes { hashes, size })
    };
    arguments.iter().map(resolve).collect()
}

/// Parses `[FUNCTION:]HASH[/SIZE]`, also with `-` or `:` before the size, in any case of letters.
/// The hash alone identifies the content.
fn parse_digest(text: &str) -> Option<ContentHash> {
    let text = text.trim().to_ascii_lowercase();
    let prefixes = ["sha256:", "sha-256:", "blake3:"];
    let bare = prefixes.iter().find_map(|prefix| text.strip_prefix(prefix));
    let (digits, rest) = bare.unwrap_or(&text).as_bytes().split_first_chunk()?;
    let is_size = match rest {
        [] => true,
        [b'/' | b'-' | b':', size @ ..] => !size.is_empty() && size.iter().all(u8::is_ascii_digit),
        _ => false,
    };
    hash_of_hex(digits).filter(|_| is_size).map(ContentHash)
}

/// Returns the hashes of the content under every digest function, and its size in bytes.
fn hash_all(mut content: impl Read) -> io::Result<(Vec<ContentHash>, Option<u64>)> {
    let mut hashers = DigestFunction::ALL.map(Hasher::new);
    let mut buffer = vec![0; 256 << 10];
    let mut size = 0;
    loop {
        match content.read(&mut buffer) {
            Ok(0) => {
                let hashes = hashers.map(|hasher| ContentHash(hasher.finish()));
                return Ok((hashes.into(), Some(size)));
            }
            Ok(len) => {
                hashers.iter_mut().for_each(|it| it.update(&buffer[..len]));
                size += len as u64;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_are_accepted_as_people_paste_them() {
        let hash = ContentHash(DigestFunction::Sha256.hash(b"secret"));
        let upper = hash.to_string().to_uppercase();
        for text in [
            format!("{hash}"),
            format!("{hash}/6"),
            format!("{hash}-6"),
            format!("{hash}:6"),
            format!(" {upper}/6\n"),
            format!("sha256:{hash}"),
            format!("SHA256:{upper}-6"),
            format!("blake3:{hash}"),
        ] {
            assert_eq!(parse_digest(&text), Some(hash), "{text}");
        }
        for text in [
            String::new(),
            hash.to_string()[1..].to_owned(),
            format!("{hash}0"),
            format!("{hash}/"),
            format!("{hash}/six"),
            format!("md5:{hash}"),
            format!("./{hash}"),
            "é".repeat(32),
        ] {
            assert_eq!(parse_digest(&text), None, "{text}");
        }
    }
}
