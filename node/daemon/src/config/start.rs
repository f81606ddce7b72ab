//! The options of `weir serve` that describe a new cluster and also affect a running node.

use std::path::PathBuf;

use crate::data_dir::{Identity, Origin};

/// The access rules of a new cluster.
pub const PRIVATE_RULES: &str = "[[rule]]\nwho = \"anyone\"\nmay = \"nothing\"\n";

/// The keys that a node takes from its configuration only when it is created.
pub(super) const LABEL_KEYS: [&str; 4] = ["node.name", "node.zone", "node.host", "node.weight"];

/// The options with which the node was started. A container passes them at every start, so
/// operators treat them as configuration. The node therefore warns if the cluster differs from them.
#[derive(Clone, Debug, Default)]
pub struct StartOptions {
    pub private: bool,
    pub join_only: bool,
    pub has_join_token: bool,
    /// The file with the secret with which the node would join again after losing its volume.
    pub join_secret: Option<PathBuf>,
    /// The values of `--setting`, each as `name=value`.
    pub settings: Vec<String>,
    pub access: Option<PathBuf>,
    /// Those of `LABEL_KEYS` that the operator has set.
    pub(crate) given_labels: Vec<&'static str>,
}

impl StartOptions {
    /// Returns `true` if a release before 2.0 denied anonymous clients on this node, regardless of
    /// the access rules.
    ///
    /// If this node created the cluster with `--private`, the flag only set the initial rules,
    /// which operators may change. With `--join-only` it is always enforced, because all nodes must
    /// behave alike.
    pub fn is_private(&self, identity: &Identity) -> bool {
        let began_private =
            matches!(&identity.origin, Origin::Founder(it) if it.access == PRIVATE_RULES);
        self.private && (self.join_only || !began_private)
    }
}
