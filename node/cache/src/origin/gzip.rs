//! Handles the gzip content coding, which is requested and decoded in the same cases as in Bazel.
//! Servers also declare it for files that are gzip archives themselves, so the extension of the URL
//! decides.

use std::io::Write;

use bytes::{Buf, Bytes};
use flate2::write::MultiGzDecoder;
use http::{HeaderMap, header::CONTENT_ENCODING};
use url::Url;

use super::{
    Failure,
    file::{NewFile, ReceivedFile, WRITE_BYTES},
};

const GZIP_EXTENSIONS: [&str; 2] = ["gz", "tgz"];
const COMPRESSED_EXTENSIONS: [&str; 7] = ["gz", "tgz", "bz2", "jar", "war", "xz", "zip"];

/// Returns the value of `Accept-Encoding`, given the first and the current URL of a download.
pub(super) fn accepted_for(urls: [&Url; 2]) -> &'static str {
    if has_extension(urls, &COMPRESSED_EXTENSIONS) {
        "identity"
    } else {
        "gzip"
    }
}

/// Returns `true` if the body of a response is a gzip encoding of the file, rather than the file
/// itself.
pub(super) fn is_coding_of(response: &HeaderMap, urls: [&Url; 2]) -> bool {
    let coding = response.get(CONTENT_ENCODING);
    coding.is_some_and(|value| value == "gzip" || value == "x-gzip")
        && !has_extension(urls, &GZIP_EXTENSIONS)
}

fn has_extension(urls: [&Url; 2], extensions: &[&str]) -> bool {
    let found = urls.iter().filter_map(|url| url.path().rsplit_once('.'));
    found
        .into_iter()
        .any(|(_, text)| extensions.contains(&&*text.to_ascii_lowercase()))
}

/// Decompresses one file into another.
pub(super) async fn decode(coded: &ReceivedFile, plain: &mut NewFile) -> Result<(), Failure> {
    let mut decoder = MultiGzDecoder::new(Vec::new());
    let size = coded.digest.size;
    for offset in (0..size).step_by(WRITE_BYTES) {
        let len = (size - offset).min(WRITE_BYTES as u64) as usize;
        let mut input: Bytes = coded.file.read(offset, len).await.map_err(Failure::spool)?;
        while !input.is_empty() {
            // One call produces a few dozen KiB at most.
            let used = decoder.write(&input).ok().filter(|used| *used > 0);
            input.advance(used.ok_or(Failure::InvalidGzip)?);
            plain.append(decoder.get_ref()).await?;
            decoder.get_mut().clear();
        }
    }
    plain
        .append(&decoder.finish().map_err(|_| Failure::InvalidGzip)?)
        .await
}
