//! Decides whether the next backup is a full one, or which backup it builds on. Performs no I/O.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use weir_metadata::archive::signing::Fingerprint;

use super::Backup;
use crate::backup_format::{LineIndex, LineSelector};

/// The age of a full backup from which no increment builds on it any more.
const FULL_SECONDS: u64 = 86_400;

/// A state with fewer refs and records is always backed up whole. That takes about 20 kB.
const MIN_LINES: usize = 256;

/// Maximum number of objects that a restore has to read.
const MAX_LINKS: usize = 32;

/// The objects that make up one backup. The default is empty, and is continued by a full backup.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Chain {
    /// A full backup, and then increments that each build on the previous link.
    pub(crate) links: Vec<Backup>,
    /// The key that has signed all links.
    pub(crate) signer: Option<Fingerprint>,
    pub(crate) lines: Arc<LineIndex>,
}

impl Chain {
    /// Returns the part of this chain that the next backup builds on.
    pub(crate) fn to_continue(
        &self,
        newest_first: &[Backup],
        signer: Option<Fingerprint>,
        now: u64,
    ) -> Self {
        let mut counts = self.lines.counts(self.links.len());
        let is_usable = signer == self.signer
            && self.links.last() == newest_first.first()
            && self.links.iter().all(|link| newest_first.contains(link))
            && self
                .links
                .first()
                .is_some_and(|full| now.abs_diff(full.taken_at) < FULL_SECONDS)
            && self.allows_increments();
        if !is_usable {
            return Self {
                signer,
                ..Self::default()
            };
        }
        if counts.len() >= MAX_LINKS {
            // The next increment repeats the newest ones. It stops before one that is much larger
            // than those together, so that a line is repeated only a logarithmic number of times.
            let mut repeated = counts.pop().unwrap_or(0);
            while counts.len() > 1
                && let Some(lines) = counts.pop_if(|lines| *lines <= (2 * repeated).max(MAX_LINKS))
            {
                repeated += lines;
            }
        }
        Self {
            links: self.links[..counts.len()].to_vec(),
            ..self.clone()
        }
    }

    /// Returns `true` if backups are signed, and large enough for increments.
    pub(crate) fn allows_increments(&self) -> bool {
        self.signer.is_some() && self.lines.len() >= MIN_LINES
    }

    /// Returns the selector for the lines of the next link.
    pub(super) fn selector(&self) -> LineSelector {
        LineSelector::new(Arc::clone(&self.lines), self.links.len() as u8)
    }
}
