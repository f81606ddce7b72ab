//! Parses blob arguments: a digest in any common notation, or a file to hash.

use std::{
    fs::File,
    io::{self, Read},
};

use anyhow::Context;
use weir_cache::values::PIECE_BYTES;
use weir_core::{
    DigestFunction,
    types::{digest::hash_of_hex, hasher::Hasher},
};
use weir_metadata::ContentHash;
use weir_proto::cluster::BlobHashes;
use weir_replication::chunking::{MAX_CHUNK_BYTES, chunk_lengths};

use crate::cli::shared::terminal::note;

/// Maximum size of the hashes of all parts in one request, which has to stay below 4 MiB. They cover
/// about 12 GiB of files.
const MAX_PARTS_BYTES: usize = 3 << 20;

/// Returns the hashes of each blob. An argument that looks like a digest is taken as one; `./NAME`
/// is always a file.
pub(super) fn resolve(arguments: &[String]) -> anyhow::Result<Vec<BlobHashes>> {
    let resolve = |argument: &String| match (parse_digest(argument), argument.as_str()) {
        (Some(hash), _) => Ok(BlobHashes {
            hashes: vec![hash.to_string()],
            ..BlobHashes::default()
        }),
        (None, "-") => hash_all(io::stdin().lock()).context("cannot read standard input"),
        (None, path) => File::open(path).and_then(hash_all).with_context(|| {
            format!(
                "{path:?} is neither a digest (64 hex digits, with or without /SIZE) nor a \
                 readable file"
            )
        }),
    };
    let mut blobs: Vec<_> = arguments.iter().map(resolve).collect::<Result<_, _>>()?;
    let mut space = MAX_PARTS_BYTES;
    for (blob, argument) in blobs.iter_mut().zip(arguments) {
        if blob.parts.len() > space {
            note(&format!(
                "{argument:?}: a purge lists the parts of about 12 GiB. It finds the others unless their upload was interrupted or replaced"
            ));
        }
        blob.parts.truncate(space);
        space -= blob.parts.len();
    }
    Ok(blobs)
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

/// Hashes the content under every digest function, as a whole and in the parts in which it may have
/// been uploaded: as a key-value entry, and as chunks.
fn hash_all(mut content: impl Read) -> io::Result<BlobHashes> {
    let mut hashers = DigestFunction::ALL.map(Hasher::new);
    let mut size = 0;
    let mut parts = Vec::new();
    let mut uncut = Vec::new();
    let mut add_part = |part: &[u8]| {
        parts.extend(
            DigestFunction::ALL
                .iter()
                .flat_map(|function| function.hash(part)),
        )
    };
    loop {
        let mut piece = Vec::new();
        let length = content
            .by_ref()
            .take(PIECE_BYTES as u64)
            .read_to_end(&mut piece)?;
        hashers.iter_mut().for_each(|hasher| hasher.update(&piece));
        size += length as u64;
        if size >= PIECE_BYTES as u64 && length > 0 {
            add_part(&piece);
        }
        let is_end = length < PIECE_BYTES;
        if size > MAX_CHUNK_BYTES {
            uncut.append(&mut piece);
            let mut rest = &uncut[..];
            for length in chunk_lengths(&uncut, is_end) {
                add_part(&rest[..length]);
                rest = &rest[length..];
            }
            uncut = rest.to_vec();
        }
        if is_end {
            return Ok(BlobHashes {
                hashes: hashers
                    .map(|hasher| ContentHash(hasher.finish()).to_string())
                    .into(),
                size: Some(size),
                parts: parts.into(),
            });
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
