//! Access rules: who may do what, in which instances (guarantee P13).
//!
//! The rules are one document for the whole cluster (`weir access`). It is replicated through Raft,
//! so that every node enforces the same rules. Each node parses it again when it changes.
//! Invariants:
//!
//! - the first rule that matches a caller applies, and if none matches, nothing is allowed;
//! - without rules, only the operator on the node's own machine gets in;
//! - a person whose token cannot tell whether a rule matches gets the least that they could have;
//! - a node that cannot parse the document denies all requests;
//! - arguments are validated before permissions are checked, and permissions are checked before any
//!   work is done;
//! - an upload or push requires a connection that cannot be tampered with in transit.

mod anonymous;
#[cfg(test)]
mod change_tests;
mod changes;
mod checklist;
#[cfg(test)]
mod checklist_tests;
mod claims;
mod credentials;
mod decision;
mod document;
#[cfg(test)]
mod document_tests;
pub mod edit;
mod effects;
mod fallbacks;
mod faults;
#[cfg(test)]
mod faults_tests;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod grpc_status;
pub mod https;
mod identity;
mod isolation;
mod jwt;
mod login;
mod revocations;
mod risks;
mod rule;
mod session;
mod sign_in;
#[cfg(test)]
mod sign_in_tests;
mod source;
mod strangers;
#[cfg(test)]
mod team_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod token_tests;
mod tokens;
mod warnings;

use document::is_label;
use serde::Deserialize;

pub use anonymous::AnonymousAccess;
pub use changes::AccessChanges;
pub use decision::{CallerLimits, Denied, Permit, Verdict};
pub use document::{Access, Document, DocumentError, token_hash};
pub use effects::Effect;
pub use faults::Fault;
pub use grpc_status::mark_cut_off;
pub use identity::{Identity, Principal};
pub use isolation::SPACES;
pub use revocations::StoredRules;
pub use session::Sessions;
pub use sign_in::{Attempt, Channel, SignIn, SignInError, SignedIn};
pub use source::{AccessSource, AppliedAccess};
pub use tokens::{Credential, new_token};

/// A permission level. Each level includes all the levels listed before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Permission {
    /// Allows reading the status and the metrics, without the names of instances and refs.
    Monitor,
    /// Allows reading blobs and refs.
    Pull,
    /// Allows uploading blobs. Blobs are verified against their digests, so this cannot poison
    /// other people's builds.
    Store,
    /// Allows writing refs, action results and key-value entries, which other clients trust.
    Push,
    /// Allows changing the cluster.
    Admin,
}

impl Permission {
    /// Parses a permission name, ignoring case. Returns `None` for `nothing`. `read` is an alias of
    /// `pull`, and `write` of `push`.
    pub fn parse(text: &str) -> Result<Option<Self>, String> {
        Ok(Some(match text.trim().to_ascii_lowercase().as_str() {
            "nothing" | "none" => return Ok(None),
            "monitor" => Self::Monitor,
            "pull" | "read" => Self::Pull,
            "store" => Self::Store,
            "push" | "write" => Self::Push,
            "admin" => Self::Admin,
            _ => {
                return Err(format!(
                    "{text:?}: expected \"nothing\", \"monitor\", \"pull\", \"store\", \"push\" or \
                     \"admin\"; each includes those before it"
                ));
            }
        }))
    }

    /// Returns the permission's name as it is written in rules.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Monitor => "monitor",
            Self::Pull => "pull",
            Self::Store => "store",
            Self::Push => "push",
            Self::Admin => "admin",
        }
    }
}

/// The name of the background tasks that fetch the keys of issuers.
pub const ISSUER_KEYS_TASK: &str = "issuer-keys";
