//! Remembers revoked tokens, so that an old copy of the rules cannot bring them back.
//!
//! The list is one comment line at the end of the stored rules. Earlier releases ignore it, and it
//! is part of every snapshot, backup and recovery (docs/design/operations.md#revoked-tokens).

use std::collections::HashSet;

use anyhow::ensure;
use serde::Deserialize;

use super::document::{TokenEntry, hash_of};

const LINE_PREFIX: &str = "# weir:revoked-tokens ";

/// Maximum number of remembered revocations. A full list takes half of the size limit of the stored
/// rules.
const MAX_REVOCATIONS: usize = 10_000;

/// The first 48 bits of a token's hash. The chance that a new token collides with an entry of a
/// full list is one in 28 billion.
type TokenId = u64;

/// The access rules as the cluster stores them.
pub struct StoredRules {
    /// The document that operators read and edit.
    pub text: String,
    /// The tokens that were revoked or replaced, oldest first.
    revoked: Vec<TokenId>,
}

impl StoredRules {
    #[must_use]
    pub fn parse(stored: &str) -> Self {
        let mut text = String::new();
        let mut revoked = Vec::new();
        for line in stored.split_inclusive('\n') {
            match line.strip_prefix(LINE_PREFIX) {
                Some(list) => {
                    let ids = list.split_whitespace();
                    revoked.extend(ids.filter_map(|id| TokenId::from_str_radix(id, 16).ok()));
                }
                None => text += line,
            }
        }
        Self { text, revoked }
    }

    /// Returns the text to store when `document` replaces these rules. It lists the revocations of
    /// both and the tokens that this change removes, but no token that `document` defines.
    #[must_use]
    pub fn replaced_by(&self, document: &str) -> String {
        let Self { mut text, revoked } = Self::parse(document);
        let ids = |text: &str| tokens(text).into_iter().map(|(id, _)| id);
        let mut seen: HashSet<_> = ids(&text).collect();
        let all = self.revoked.iter().copied().chain(revoked);
        let all = all.chain(ids(&self.text)).filter(|id| seen.insert(*id));
        // A list that has overflowed stays full, so that it is never taken to be complete.
        let padding =
            (0..MAX_REVOCATIONS as TokenId).filter(|_| self.revoked.len() >= MAX_REVOCATIONS);
        let all: Vec<_> = padding.chain(all).map(|id| format!("{id:012x}")).collect();
        if !all.is_empty() {
            let newest = &all[all.len().saturating_sub(MAX_REVOCATIONS)..];
            if !text.ends_with('\n') {
                text.push('\n');
            }
            text += &format!("{LINE_PREFIX}{}\n", newest.join(" "));
        }
        text
    }

    /// Returns the names under which `document` defines revoked tokens.
    #[must_use]
    pub fn revived_by(&self, document: &str) -> Vec<String> {
        let added = self.added_by(document).into_iter();
        let revived = added.filter(|(id, _)| self.revoked.contains(id));
        revived.map(|(_, name)| name).collect()
    }

    /// Fails if `document` could restore a revoked token. `has_revision` means that the document is
    /// an edited copy of the current rules.
    pub fn check_tokens(&self, document: &str, has_revision: bool) -> anyhow::Result<()> {
        let revived = self.revived_by(document);
        ensure!(
            revived.is_empty(),
            "the document has tokens that were revoked or replaced: {}. Nothing was changed. Remove \
             their [[token]] entries or copy the current ones from `weir access`. `weir apply --print` \
             prints the rules in a form that needs no tokens",
            revived.join(", ")
        );
        let is_complete = self.revoked.len() < MAX_REVOCATIONS;
        ensure!(
            is_complete || has_revision || self.added_by(document).is_empty(),
            "the document adds tokens that may have been revoked, because the cluster remembers only \
             the last {MAX_REVOCATIONS} revocations; add them to a fresh copy from `weir access`"
        );
        Ok(())
    }

    fn added_by(&self, document: &str) -> Vec<(TokenId, String)> {
        let current: HashSet<_> = tokens(&self.text).into_iter().map(|(id, _)| id).collect();
        let mut added = tokens(document);
        added.retain(|(id, _)| !current.contains(id));
        added
    }
}

/// Reads only the tokens of a document, because its rules may be those of a newer release.
fn tokens(text: &str) -> Vec<(TokenId, String)> {
    #[derive(Default, Deserialize)]
    struct Tokens {
        token: Vec<TokenEntry>,
    }
    let entries = toml::from_str::<Tokens>(text).unwrap_or_default().token;
    let with_id = |entry: TokenEntry| {
        let id = TokenId::from_be_bytes(*hash_of(&entry.sha256)?.first_chunk()?) >> 16;
        Some((id, entry.name))
    };
    entries.into_iter().filter_map(with_id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::token_hash;

    fn document(name: &str, hash: &str) -> String {
        format!("[[token]]\nname = '{name}'\nsha256 = '{hash}'\n")
    }

    #[test]
    fn a_revoked_token_is_recognized_under_any_name_until_a_restore_revives_it() {
        let hash = token_hash("a");
        let stored = StoredRules::parse(&document("ci", &hash)).replaced_by("# no rules");
        // Backups contain this line, so its form must not change.
        assert_eq!(stored, "# no rules\n# weir:revoked-tokens ca978112ca1b\n");
        let later = StoredRules::parse(&StoredRules::parse(&stored).replaced_by("# other\n"));
        assert_eq!(later.text, "# other\n");
        let renamed = document("renamed", &hash.to_uppercase());
        assert_eq!(later.revived_by(&renamed), ["renamed"]);
        assert!(later.check_tokens(&renamed, true).is_err());
        assert!(
            later
                .check_tokens(&document("ci", &token_hash("b")), false)
                .is_ok()
        );
        assert_eq!(later.replaced_by(&renamed), renamed);
    }

    #[test]
    fn a_token_that_has_left_a_full_list_stays_revoked() {
        let oldest = document("ci", &token_hash("a"));
        let stored = StoredRules::parse(&StoredRules::parse(&oldest).replaced_by(""));
        let later = Vec::from_iter((0..MAX_REVOCATIONS).map(|id| format!("{id:x}"))).join(" ");
        let full = stored.replaced_by(&format!("{LINE_PREFIX}{later}"));
        assert!(full.len() < weir_metadata::apply::MAX_ACCESS_BYTES / 2);
        let full = StoredRules::parse(&full);
        assert!(full.revived_by(&oldest).is_empty());
        assert!(full.check_tokens(&oldest, false).is_err());
        assert!(
            full.check_tokens(&document("ci", &token_hash("b")), true)
                .is_ok()
        );
    }
}
