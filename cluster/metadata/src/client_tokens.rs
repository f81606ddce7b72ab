//! The client tokens that commands and sign-ins create, and the last use of every token.
//!
//! They are part of the cluster state, and not records, so that a node can authenticate callers
//! before it has loaded its refs, and never enforces tokens and rules of different ages.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use weir_core::types::units::display::time_text;

/// Maximum [size](ClientToken::bytes) of the operators' tokens. It holds at least 13,000 plain
/// tokens. Those of people are counted separately, so that they cannot prevent the creation of one.
pub(crate) const MAX_TOKEN_BYTES: usize = 3 << 20;

/// Maximum size of people's tokens with their checklists. It holds all tokens of over 3,000
/// people, and leaves the whole state far below the 64 MiB of a message between nodes.
const MAX_SIGN_IN_BYTES: usize = 16 << 20;

/// Maximum number of tokens of one person. A further sign-in revokes the least recently used.
pub const MAX_TOKENS_PER_PERSON: usize = 10;

/// Time for which a person's expired token is still reported as expired, and not as unknown. That
/// ends earlier if the tokens of people exceed [`MAX_TOKEN_BYTES`].
const EXPIRED_SECONDS: u64 = 4 * 86_400;

/// The values of each claim. A claim that is not a list has one value.
pub type Claims = BTreeMap<String, Vec<String>>;

/// The sorted patterns that the access rules had for each claim when somebody signed in.
pub type Checklist = BTreeMap<String, Vec<String>>;

/// Tokens by name.
pub type TokenTable = BTreeMap<String, Arc<ClientToken>>;

/// See the [module](self). Cheap to clone.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ClientTokens {
    pub by_name: Arc<TokenTable>,
    /// The Unix time of each token's last use, including the tokens in the access rules.
    pub last_used: Arc<BTreeMap<String, u64>>,
    /// The checklists to which tokens refer, by their IDs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub checklists: BTreeMap<u64, Arc<Checklist>>,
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
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Person {
    pub issuer: String,
    pub subject: String,
    /// The claims that are stored with all their values. Without `matches`, there are no others.
    pub claims: Claims,
    /// An address by which an operator can revoke the token, but which no rule matches.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unverified_email: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub matches: Option<Matches>,
}

/// The patterns of a [`Checklist`] that a person's claims matched. `weir-auth` defines the bits.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Matches {
    /// The ID of the checklist, which is a hash of its content.
    pub checklist: u64,
    pub bits: Vec<u64>,
}

/// An operator's change of tokens. A replaced token is both removed and added.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenEdit {
    pub remove: Vec<String>,
    pub add: TokenTable,
}

impl ClientToken {
    /// Returns the size that counts towards the limits of tokens.
    #[must_use]
    pub fn bytes(&self, name: &str) -> usize {
        let person = self.person.iter().flat_map(|person| {
            let claims = person.claims.keys().chain(person.claims.values().flatten());
            claims
                .chain([&person.issuer, &person.subject])
                .chain(&person.unverified_email)
        });
        let texts = person.chain(&self.role).map(|text| text.len() + 4);
        let matches = self
            .matches()
            .map_or(0, |matches| 32 + 9 * matches.bits.len());
        160 + name.len() + texts.sum::<usize>() + matches
    }

    fn matches(&self) -> Option<&Matches> {
        self.person.as_ref()?.matches.as_ref()
    }

    fn owner(&self) -> Option<(&str, &str)> {
        self.person
            .as_ref()
            .map(|person| (&*person.issuer, &*person.subject))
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

pub(crate) fn checklist_bytes(checklist: &Checklist) -> usize {
    let texts = checklist.keys().chain(checklist.values().flatten());
    texts.map(|text| text.len() + 4).sum()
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
        if new.bytes_where(|token| token.person.is_none()) > MAX_TOKEN_BYTES {
            return Err(format!(
                "the client tokens would exceed {} MiB; revoke those that `weir client-token list` \
                 shows as unused",
                MAX_TOKEN_BYTES >> 20
            ));
        }
        let matches = new.by_name.values().filter_map(|token| token.matches());
        let in_use: BTreeSet<_> = matches.map(|matches| matches.checklist).collect();
        new.checklists.retain(|id, _| in_use.contains(id));
        Ok(new)
    }

    /// Adds a person's token, and removes the tokens of people that have expired or are too many.
    pub(crate) fn sign_in(
        &mut self,
        name: &str,
        token: &Arc<ClientToken>,
        checklist: Arc<Checklist>,
    ) -> Result<(), String> {
        let last_used = Arc::clone(&self.last_used);
        let rank = |name: &str, other: &ClientToken| {
            let used_at = last_used.get(name).copied().unwrap_or(0);
            (
                other.expires_at > Some(token.created_at),
                other.created_at.max(used_at),
            )
        };
        self.add_person(name, token, Some(checklist), MAX_SIGN_IN_BYTES, rank)
    }

    /// Adds a person's token, within `limit` bytes for those of all people. If the person has too
    /// many tokens, those with the lowest `rank` are revoked.
    pub(crate) fn add_person<R: Ord>(
        &mut self,
        name: &str,
        token: &Arc<ClientToken>,
        checklist: Option<Arc<Checklist>>,
        limit: usize,
        rank: impl Fn(&str, &ClientToken) -> R,
    ) -> Result<(), String> {
        let now = token.created_at;
        let without_expired_by = |time: u64, limit: usize| {
            let people = self
                .by_name
                .iter()
                .filter(|(_, token)| token.person.is_some());
            let (expired, mut own): (Vec<_>, _) =
                people.partition(|(_, token)| token.expires_at <= Some(time));
            own.retain(|(_, client_token)| client_token.owner() == token.owner());
            own.sort_by_key(|(name, token)| rank(name, token));
            let surplus = own.into_iter().rev().skip(MAX_TOKENS_PER_PERSON - 1);
            let mut new = self.edited(&TokenEdit {
                remove: surplus
                    .chain(expired)
                    .map(|(name, _)| name.clone())
                    .collect(),
                add: [(name.to_owned(), Arc::clone(token))].into(),
            })?;
            let id = token.matches().map(|matches| matches.checklist);
            new.checklists.extend(id.zip(checklist.clone()));
            if new.bytes_of_people() <= limit {
                Ok(new)
            } else {
                Err(format!(
                    "the tokens of people would exceed {} MiB; shorten the lifetime in [login]",
                    limit >> 20
                ))
            }
        };
        *self = without_expired_by(now.saturating_sub(EXPIRED_SECONDS), MAX_TOKEN_BYTES)
            .or_else(|_| without_expired_by(now, limit))?;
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

    fn bytes_where(&self, condition: impl Fn(&ClientToken) -> bool) -> usize {
        let tokens = self.by_name.iter().filter(|(_, token)| condition(token));
        tokens.map(|(name, token)| token.bytes(name)).sum()
    }

    fn bytes_of_people(&self) -> usize {
        let checklists = self.checklists.values().map(|value| checklist_bytes(value));
        self.bytes_where(|token| token.person.is_some()) + checklists.sum::<usize>()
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
                ..Person::default()
            }),
            ..ClientToken::default()
        };
        tokens.sign_in(&format!("{subject}/{at}"), &token.into(), Arc::default())
    }

    #[test]
    fn a_token_in_use_outlives_newer_ones_and_a_checklist_ends_with_its_last_token() {
        let mut tokens = ClientTokens::default();
        for at in 0..30 {
            let matches = Matches {
                checklist: at / 10,
                bits: Vec::new(),
            };
            let token = ClientToken {
                created_at: at,
                expires_at: Some(at + 100),
                person: Some(Person {
                    matches: Some(matches),
                    ..Person::default()
                }),
                ..ClientToken::default()
            };
            let checklist = Arc::default();
            tokens
                .sign_in(&at.to_string(), &token.into(), checklist)
                .unwrap();
            tokens.record_uses(vec![("0".into(), Some(at))]);
        }
        assert_eq!(tokens.by_name.len(), MAX_TOKENS_PER_PERSON);
        assert_eq!(Vec::from_iter(tokens.checklists.keys()), [&0, &2]);
        let revocation = TokenEdit {
            remove: vec!["0".into()],
            ..TokenEdit::default()
        };
        assert_eq!(tokens.edited(&revocation).unwrap().checklists.len(), 1);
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
                .all(|text| tokens.by_name.contains_key(*text))
        );

        let half = MAX_SIGN_IN_BYTES / 2;
        sign_in(&mut tokens, "first", 31, half).unwrap();
        assert!(
            sign_in(&mut tokens, "second", 32, half)
                .unwrap_err()
                .contains("lifetime")
        );
        let add = (0..13_000)
            .map(|number| (format!("{number:064}"), Arc::default()))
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
