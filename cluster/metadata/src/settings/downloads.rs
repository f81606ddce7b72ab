//! Settings of the remote downloader.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::{SettingError, allow_list::AllowEntry};

/// Maximum number of entries in [`Downloads::allow`]. Every download and redirect checks all of
/// them.
pub(crate) const MAX_ALLOW_ENTRIES: usize = 128;

/// Valid range of [`Downloads::max_bytes`]. A downloaded file must fit into a node's temporary
/// space.
pub(super) const MAX_BYTES: RangeInclusive<u64> = 1..=8 << 30;

/// Valid range of [`Downloads::timeout_seconds`].
pub(super) const TIMEOUT_SECONDS: RangeInclusive<u32> = 1..=6 * 3_600;

/// The origins that nodes may download from, and the limits of a download.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Downloads {
    /// The allow-list, with each [`AllowEntry`] as the operator wrote it. An empty list disables
    /// downloads.
    pub allow: Vec<String>,
    pub max_bytes: u64,
    pub timeout_seconds: u32,
}

impl Downloads {
    /// Returns the parsed entries of [`Self::allow`].
    pub fn entries(&self) -> impl Iterator<Item = AllowEntry> {
        self.allow.iter().filter_map(|entry| entry.parse().ok())
    }

    /// Sets the allow-list from `off`, or from entries separated by commas or whitespace.
    pub(super) fn set_allow(&mut self, text: &str) -> Result<(), SettingError> {
        if text == "off" {
            self.allow.clear();
            return Ok(());
        }
        let entries = text.split(|c: char| c == ',' || c.is_whitespace());
        let entries = entries.filter(|entry| !entry.is_empty());
        let entries: Vec<_> = entries.map(str::to_owned).collect();
        if check_entries(&entries)? == 0 {
            return Err(SettingError::AllowList(
                "the list has no origin; expected off, or origins such as https://github.com"
                    .into(),
            ));
        }
        self.allow = entries;
        Ok(())
    }

    pub(super) fn check(&self) -> Result<(), String> {
        check_entries(&self.allow).map_err(|error| format!("downloads.allow: {error}"))?;
        if !MAX_BYTES.contains(&self.max_bytes) || !TIMEOUT_SECONDS.contains(&self.timeout_seconds)
        {
            return Err(format!(
                "downloads are limited to {} bytes and {} seconds, expected {MAX_BYTES:?} and \
                 {TIMEOUT_SECONDS:?}",
                self.max_bytes, self.timeout_seconds
            ));
        }
        Ok(())
    }

    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// Validates an allow-list, and returns its number of origins.
fn check_entries(entries: &[String]) -> Result<usize, SettingError> {
    if entries.len() > MAX_ALLOW_ENTRIES {
        return Err(SettingError::AllowList(format!(
            "the list has {} entries; expected at most {MAX_ALLOW_ENTRIES}",
            entries.len()
        )));
    }
    let mut origins = 0;
    for (number, entry) in (1..).zip(entries) {
        let parsed = entry.parse().map_err(|expected| {
            // User information and queries may hold secrets.
            let entry = if entry.contains(['@', '?']) {
                format!("entry {number}")
            } else {
                format!("{entry:?}")
            };
            SettingError::AllowList(format!("{entry}: expected {expected}"))
        })?;
        origins += usize::from(matches!(parsed, AllowEntry::Origin(_)));
    }
    Ok(origins)
}

impl Default for Downloads {
    fn default() -> Self {
        Self {
            allow: Vec::new(),
            max_bytes: 2 << 30,
            timeout_seconds: 600,
        }
    }
}
