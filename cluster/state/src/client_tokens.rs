//! The client tokens that commands and sign-ins create, and the last use of every token.
//!
//! They are part of the cluster state, and not records, so that a node can authenticate callers
//! before it has loaded its refs, and never enforces tokens and rules of different ages.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};
use weir_core::types::units::display::time_text;

/// Maximum [size](ClientToken::bytes) of the operators' tokens, and separately of those of people,
/// so that sign-ins cannot prevent the creation of a token. It holds at least 13,000 plain tokens.
pub const MAX_TOKEN_BYTES: usize = 3 << 20;

/// Maximum number of tokens of one person. A further sign-in revokes the oldest.
pub const MAX_TOKENS_PER_PERSON: usize = 10;

/// Time for which a person's expired token is still reported as expired, and not as unknown.
const EXPIRED_SECONDS: u64 = 4 * 86_400;

/// The values of each claim. A claim that is not a list has one value.
pub type Claims = BTreeMap<String, Vec<String>>;

/// Tokens by name.
pub type TokenTable = BTreeMap<String, Arc<ClientToken>>;

/// See the [module](self). Cheap to clone.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ClientTokens {
    pub by_name: Arc<TokenTable>,
    /// The Unix time of each token's last use, including the tokens in the access rules.
    pub last_used: Arc<BTreeMap<String, u64>>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ClientToken {
    /// The SHA-256 of the secret, in hexadecimal.
    pub sha256: String,
    pub created_at: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<u64>,
    /// The name by which one access rule matches all tokens with the same grant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub person: Option<Person>,
}

/// Somebody who has signed in, as the identity provider described them at that time.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Person {
    pub issuer: String,
    pub subject: String,
    pub claims: Claims,
}

/// An operator's change of tokens. A replaced token is both removed and added.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenEdit {
    pub remove: Vec<String>,
    pub add: TokenTable,
}

impl ClientToken {
    /// Returns the size that counts towards [`MAX_TOKEN_BYTES`].
    #[must_use]
    pub fn bytes(&self, name: &str) -> usize {
        let person = self.person.iter().flat_map(|it| {
            let claims = it.claims.keys().chain(it.claims.values().flatten());
            claims.chain([&it.issuer, &it.subject])
        });
        let texts = person.chain(&self.role).map(|text| text.len() + 4);
        160 + name.len() + texts.sum::<usize>()
    }

    fn owner(&self) -> Option<(&str, &str)> {
        self.person.as_ref().map(|it| (&*it.issuer, &*it.subject))
    }

    /// Describes the token for the history, without its hash.
    pub(crate) fn summary(&self) -> String {
        let mut text = format!("created {}", time_text(self.created_at));
        text.extend(
            self.expires_at
                .map(|at| format!(", expires {}", time_text(at))),
        );
        text.extend(self.role.iter().map(|role| format!(", role:{role}")));
        text
    }
}

impl TokenEdit {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.remove.is_empty() && self.add.is_empty()
    }

    pub(crate) fn text_bytes(&self) -> usize {
        let added = self.add.iter().map(|(name, token)| token.bytes(name));
        added.chain(self.remove.iter().map(String::len)).sum()
    }
}

impl ClientTokens {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_name.is_empty() && self.last_used.is_empty()
    }

    /// Returns the tokens that do not come from a sign-in. Only these are backed up.
    #[must_use]
    pub fn of_operators(&self) -> TokenTable {
        let mut tokens = TokenTable::clone(&self.by_name);
        tokens.retain(|_, token| token.person.is_none());
        tokens
    }

    /// Returns the tokens after an edit, or the reason why the edit is rejected.
    pub fn edited(&self, edit: &TokenEdit) -> Result<Self, String> {
        let mut new = self.clone();
        for name in &edit.remove {
            if !new.remove(name) {
                return Err(format!(
                    "there is no token {name:?}; see `weir client-token list`"
                ));
            }
        }
        for (name, token) in &edit.add {
            if new.remove(name) {
                return Err(format!("the token {name:?} already exists"));
            }
            Arc::make_mut(&mut new.by_name).insert(name.clone(), Arc::clone(token));
        }
        let kinds = [
            (
                false,
                "revoke those that `weir client-token list` shows as unused",
            ),
            (
                true,
                "shorten the lifetime in [login], or request fewer scopes",
            ),
        ];
        for (of_people, advice) in kinds {
            let tokens = new
                .by_name
                .iter()
                .filter(|it| it.1.person.is_some() == of_people);
            if tokens.map(|(name, it)| it.bytes(name)).sum::<usize>() > MAX_TOKEN_BYTES {
                return Err(format!(
                    "the client tokens would exceed {} MiB; {advice}",
                    MAX_TOKEN_BYTES >> 20
                ));
            }
        }
        Ok(new)
    }

    /// Adds a person's token, and removes the tokens of people that have expired or are too many.
    pub(crate) fn sign_in(&mut self, name: &str, token: &Arc<ClientToken>) -> Result<(), String> {
        let without_expired_by = |time: u64| {
            let people = self.by_name.iter().filter(|(_, it)| it.person.is_some());
            let (expired, mut own): (Vec<_>, _) =
                people.partition(|(_, it)| it.expires_at <= Some(time));
            own.retain(|(_, it)| it.owner() == token.owner());
            own.sort_by_key(|(_, it)| it.created_at);
            let surplus = own.into_iter().rev().skip(MAX_TOKENS_PER_PERSON - 1);
            self.edited(&TokenEdit {
                remove: surplus
                    .chain(expired)
                    .map(|(name, _)| name.clone())
                    .collect(),
                add: [(name.to_owned(), Arc::clone(token))].into(),
            })
        };
        let now = token.created_at;
        *self = without_expired_by(now.saturating_sub(EXPIRED_SECONDS))
            .or_else(|_| without_expired_by(now))?;
        Ok(())
    }

    /// Records the times of uses. `None` forgets a token that no longer exists.
    pub(crate) fn record_uses(&mut self, uses: Vec<(String, Option<u64>)>) {
        let last_used = Arc::make_mut(&mut self.last_used);
        for (name, at) in uses {
            let before = last_used.remove(&name).unwrap_or(0);
            last_used.extend(at.map(|at| (name, at.max(before))));
        }
    }

    fn remove(&mut self, name: &str) -> bool {
        if self.last_used.contains_key(name) {
            Arc::make_mut(&mut self.last_used).remove(name);
        }
        Arc::make_mut(&mut self.by_name).remove(name).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sign_in(
        tokens: &mut ClientTokens,
        subject: &str,
        at: u64,
        bytes: usize,
    ) -> Result<(), String> {
        let claims = [("groups".into(), vec!["g".repeat(bytes)])].into();
        let token = ClientToken {
            created_at: at,
            expires_at: Some(at + 100),
            person: Some(Person {
                issuer: "provider".into(),
                subject: subject.into(),
                claims,
            }),
            ..ClientToken::default()
        };
        tokens.sign_in(&format!("{subject}/{at}"), &token.into())
    }

    #[test]
    fn sign_ins_clean_up_after_themselves_and_leave_space_for_operators() {
        let mut tokens = ClientTokens::default();
        sign_in(&mut tokens, "other", 0, 0).unwrap();
        (1..=30).for_each(|at| sign_in(&mut tokens, "busy", at, 0).unwrap());
        assert_eq!(tokens.by_name.len(), MAX_TOKENS_PER_PERSON + 1);
        assert!(
            ["other/0", "busy/21"]
                .iter()
                .all(|it| tokens.by_name.contains_key(*it))
        );

        let half = MAX_TOKEN_BYTES / 2;
        sign_in(&mut tokens, "first", 31, half).unwrap();
        assert!(
            sign_in(&mut tokens, "second", 32, half)
                .unwrap_err()
                .contains("lifetime")
        );
        let add = (0..13_000)
            .map(|it| (format!("{it:064}"), Arc::default()))
            .collect();
        tokens = tokens
            .edited(&TokenEdit {
                add,
                remove: Vec::new(),
            })
            .unwrap();

        sign_in(&mut tokens, "second", 200, half).unwrap();
        assert_eq!(tokens.by_name.len(), 13_001);
        sign_in(&mut tokens, "third", 300 + EXPIRED_SECONDS, 0).unwrap();
        assert_eq!(tokens.by_name.len(), 13_001);
    }
}
