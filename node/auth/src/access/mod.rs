//! Access rules: who may do what, in which instances (promise P13).
//!
//! The rules are one document for the whole cluster, agreed through Raft, so that no node is
//! forgotten (`weir access`). Each node reads it again when it changes. Invariants:
//!
//! - the first rule that fits a caller decides, and where none fits, nothing is allowed;
//! - a document that a node cannot read allows nothing on it;
//! - arguments are checked before rights, and rights before anything is done;
//! - an upload or push needs a connection that nobody can change on its way.

mod anonymous;
mod changes;
mod credentials;
mod decision;
mod document;
pub mod edit;
mod grpc_status;
pub mod https;
mod identity;
mod isolation;
mod jwt;
mod revocations;
mod risks;
mod source;
#[cfg(test)]
mod tests;
mod warnings;

use document::is_label;
use serde::Deserialize;

pub use anonymous::AnonymousAccess;
pub use changes::AccessChanges;
pub use decision::{CallerLimits, Denied, Permit, Verdict};
pub use document::{Access, Document, DocumentError, token_hash};
pub use identity::Identity;
pub use isolation::SPACES;
pub use revocations::StoredRules;
pub use source::{AccessSource, AppliedAccess};

#[doc(hidden)]
pub use Permission as Right;

/// A permission. Each includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Permission {
    /// To read blobs and refs.
    Pull,
    /// To upload blobs. They prove themselves by their digest, so this cannot poison the
    /// builds of others.
    Store,
    /// To set refs, action results and values of keys, which others trust.
    Push,
    /// To change the cluster.
    Admin,
}

impl Permission {
    /// Reads the name of a right, in any case, or `nothing`. `read` is `pull`, and `write` is `push`.
    #[doc(hidden)]
    pub fn parse(text: &str) -> Result<Option<Self>, String> {
        Ok(Some(match text.trim().to_ascii_lowercase().as_str() {
            "nothing" | "none" => return Ok(None),
            "pull" | "read" => Self::Pull,
            "store" => Self::Store,
            "push" | "write" => Self::Push,
            "admin" => Self::Admin,
            _ => {
                return Err(format!(
                    "{text:?}: expected \"nothing\", \"pull\", \"store\", \"push\" or \"admin\"; each \
                     includes those before it"
                ));
            }
        }))
    }

    /// The name in rules.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Pull => "pull",
            Self::Store => "store",
            Self::Push => "push",
            Self::Admin => "admin",
        }
    }
}

/// The name of the token with which a new cluster accepts pushes.
pub const INITIAL_TOKEN: &str = "push";

/// The name of the background tasks that fetch the keys of issuers.
pub const ISSUER_KEYS_TASK: &str = "issuer-keys";
