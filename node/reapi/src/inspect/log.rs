//! Reads build logs: as plain text, and for what an artifact does not record elsewhere.

use futures::TryStreamExt;
use weir_core::{Digest, types::printable::printable_lines};

use super::{Error, Source};

/// Maximum length of a log excerpt, in bytes.
const MAX_EXCERPT_BYTES: usize = 128 << 10;

/// Maximum size of a log that is read to its end. For a longer log, the start is shown instead.
const MAX_SCANNED_BYTES: u64 = 32 << 20;

/// What BuildStream logs for each element with sources, and the part of a log that is searched for
/// it. Only the environment and the staging of dependencies come earlier.
const STAGING_SOURCES: &str = "Staging sources";
const MAX_SEARCHED_BYTES: usize = 1 << 20;

/// The part of a build log that a web page shows.
#[derive(PartialEq, Eq, Debug)]
pub enum Excerpt {
    Whole(String),
    /// The end of the log, which usually says why a build failed.
    End(String),
    Start(String),
}

pub async fn excerpt(source: &dyn Source, log: Digest) -> Result<Excerpt, Error> {
    let mut content = source.open(log).await?;
    let mut buffer = Vec::new();
    while let Some(bytes) = content.try_next().await? {
        buffer.extend_from_slice(&bytes);
        let excess = buffer.len().saturating_sub(MAX_EXCERPT_BYTES);
        if excess > 0 && log.size > MAX_SCANNED_BYTES {
            return Ok(Excerpt::Start(plain_text(&buffer[..MAX_EXCERPT_BYTES])));
        }
        buffer.drain(..excess);
    }
    if log.size <= MAX_EXCERPT_BYTES as u64 {
        return Ok(Excerpt::Whole(plain_text(&buffer)));
    }
    let line = buffer.iter().take(1_000).position(|byte| *byte == b'\n');
    let start = line.map_or(0, |end| end + 1);
    Ok(Excerpt::End(plain_text(&buffer[start..])))
}

/// Returns whether a build has staged sources. Most do, so that is assumed if its log is gone.
pub(super) async fn has_staged_sources(
    source: &dyn Source,
    log: Option<Digest>,
) -> Result<bool, Error> {
    let search = async |log| {
        let mut content = source.open(log).await?;
        let mut start = Vec::new();
        while start.len() < MAX_SEARCHED_BYTES
            && let Some(bytes) = content.try_next().await?
        {
            start.extend_from_slice(&bytes);
        }
        Ok(String::from_utf8_lossy(&start).contains(STAGING_SOURCES))
    };
    let Some(log) = log else { return Ok(true) };
    match search(log).await {
        Err(Error::Missing(_) | Error::NotFound(_)) => Ok(true),
        found => found,
    }
}

/// Converts a log to plain text. Removes colours and other terminal sequences, and text that a
/// carriage return overwrites. Other control characters are escaped.
pub fn plain_text(log: &[u8]) -> String {
    let mut text = String::with_capacity(log.len());
    // Process each line separately, so that an unterminated sequence hides at most one line.
    for line in String::from_utf8_lossy(log).split_inclusive('\n') {
        let visible = line.trim_end_matches(['\r', '\n']).rsplit('\r').next();
        let stripped = anstream::adapter::strip_str(visible.unwrap_or_default()).to_string();
        text += &printable_lines(&stripped);
        text.extend(line.ends_with('\n').then_some('\n'));
    }
    text
}
