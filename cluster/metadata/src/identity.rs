//! Identities as they are stored with refs, results and history entries, and patterns for them.
//!
//! An access rule can match a caller by more than the name that is displayed: by any name in its
//! certificate, by the CA, or by the part of a long token subject that the display omits. So that
//! `--by` selects the same callers, a stored identity has these aliases on further lines:
//!
//! ```text
//! certificate:runner-7.example.com
//! ca:Example CA
//! certificate:ci
//! ```
//!
//! Aliases are stored from cluster version 12 on. Show a stored identity only through
//! [`displayed`].

use std::borrow::Cow;

use sha2::{Digest, Sha256};
use weir_core::types::{digest::hex, glob::Glob};

use crate::RefValue;

/// Maximum length of a token name that is displayed in full. It fits an issuer's name and a subject
/// of 255 bytes.
pub(crate) const MAX_DISPLAYED_BYTES: usize = 320;

/// Maximum size of a stored identity including its aliases. It fits the longest possible token
/// subject.
pub const MAX_STORED_BYTES: usize = 4_608;

/// Joins a displayed name and its aliases, omitting aliases that exceed [`MAX_STORED_BYTES`].
#[must_use]
pub fn with_aliases(mut stored: String, aliases: impl IntoIterator<Item = String>) -> String {
    for alias in aliases {
        let is_new = !alias.contains('\n') && !stored.split('\n').any(|name| name == alias);
        if is_new && stored.len() + alias.len() < MAX_STORED_BYTES {
            stored.extend(["\n", &alias]);
        }
    }
    stored
}

/// Returns a stored identity without its aliases.
#[must_use]
pub fn displayed(stored: &str) -> &str {
    stored.split_once('\n').map_or(stored, |(name, _)| name)
}

/// Returns the aliases that say who was behind a stored identity: a CI job, its runner, or the
/// name of a person.
#[must_use]
pub fn details(stored: &str) -> Vec<String> {
    let is_detail =
        |alias: &&str| matches!(alias.split_once(':'), Some(("job" | "runner" | "name", _)));
    stored
        .split('\n')
        .skip(1)
        .filter(is_detail)
        .map(str::to_owned)
        .collect()
}

impl RefValue {
    /// Returns the displayed identity of the caller that pushed the value.
    #[must_use]
    pub fn pusher(&self) -> &str {
        displayed(&self.pushed_by)
    }
}

/// Shortens a long token name for display. A hash suffix distinguishes names with the same prefix.
#[must_use]
pub fn displayed_token(name: &str) -> Cow<'_, str> {
    if name.len() <= MAX_DISPLAYED_BYTES {
        return name.into();
    }
    let hash = &hex(&Sha256::digest(name))[..16];
    let mut ends = (0..=MAX_DISPLAYED_BYTES - hash.len() - "...".len()).rev();
    let start = ends.find_map(|end| name.get(..end));
    format!("{}...{hash}", start.unwrap_or_default()).into()
}

/// A pattern that matches stored identities in the same way as `who` in an access rule matches
/// callers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IdentityPattern(Glob);

impl IdentityPattern {
    /// Parses a pattern written by an operator.
    #[must_use]
    pub fn new(text: &str) -> Self {
        Self::from_canonical(match text.strip_prefix("token:") {
            Some(name) if !name.contains('*') => format!("token:{}", displayed_token(name)),
            _ if text == "anyone" => "*".into(),
            _ => text.into(),
        })
    }

    /// Wraps a stored pattern without normalizing it, so that purges made by earlier releases keep
    /// their meaning.
    pub(crate) fn from_canonical(text: String) -> Self {
        Self(Glob::new(text))
    }

    /// Returns the form of the pattern that is stored and sent to other nodes. Earlier releases
    /// understand it too.
    #[must_use]
    pub fn canonical(&self) -> &str {
        self.0.pattern()
    }

    #[must_use]
    pub fn matches(&self, stored: &str) -> bool {
        let (start, _) = (self.canonical().split_once('*')).unwrap_or((self.canonical(), ""));
        // Without a kind, `*.example` would also select everyone whose CA has such a name.
        if start.contains(':') {
            stored.split('\n').any(|name| self.0.fits(name))
        } else {
            self.0.fits(displayed(stored))
        }
    }
}
