//! Build logs as plain text.

use futures::TryStreamExt;
use weir_core::{Digest, types::printable::printable_lines};

use super::{Error, Source};

/// Length of an excerpt.
const EXCERPT_BYTES: usize = 128 << 10;

/// The end of a longer log is not worth reading all that precedes it.
const SCANNED_BYTES: u64 = 32 << 20;

/// As much of a log as a page shows.
#[derive(PartialEq, Eq, Debug)]
pub enum Excerpt {
    Whole(String),
    /// Usually it says why a build failed.
    End(String),
    Start(String),
}

pub async fn excerpt(source: &dyn Source, log: Digest) -> Result<Excerpt, Error> {
    let (mut content, mut kept) = (source.open(log).await?, Vec::new());
    while let Some(bytes) = content.try_next().await? {
        kept.extend_from_slice(&bytes);
        let excess = kept.len().saturating_sub(EXCERPT_BYTES);
        if excess > 0 && log.size > SCANNED_BYTES {
            return Ok(Excerpt::Start(plain_text(&kept[..EXCERPT_BYTES])));
        }
        kept.drain(..excess);
    }
    if log.size <= EXCERPT_BYTES as u64 {
        return Ok(Excerpt::Whole(plain_text(&kept)));
    }
    let line = kept.iter().take(1_000).position(|byte| *byte == b'\n');
    let start = line.map_or(0, |end| end + 1);
    Ok(Excerpt::End(plain_text(&kept[start..])))
}

/// Removes colours and other terminal sequences, and what a carriage return overwrites. Other
/// control characters are escaped.
pub fn plain_text(log: &[u8]) -> String {
    let mut text = String::with_capacity(log.len());
    // Line by line, so that a sequence without an end hides no more than one.
    for line in String::from_utf8_lossy(log).split_inclusive('\n') {
        let visible = line.trim_end_matches(['\r', '\n']).rsplit('\r').next();
        let stripped = anstream::adapter::strip_str(visible.unwrap_or_default()).to_string();
        text += &printable_lines(&stripped);
        text.extend(line.ends_with('\n').then_some('\n'));
    }
    text
}
