//! The options of `weir serve` that describe a new cluster, as far as they matter to a running node.

use std::path::PathBuf;

use crate::data_dir::{Identity, Origin};

/// The access rules with which `--private` creates a cluster.
pub(crate) const PRIVATE_RULES: &str = "[[rule]]\nwho = \"anyone\"\nmay = \"nothing\"\n";

/// A container passes these options at every start, so operators read them as configuration. The
/// node therefore enforces `--private`, and reports where the cluster differs from the others.
#[derive(Clone, Debug, Default)]
pub struct StartOptions {
    pub(crate) private: bool,
    pub(crate) join_only: bool,
    pub(crate) has_join_token: bool,
    /// The values of `--setting`, each as `name=value`.
    pub(crate) settings: Vec<String>,
    pub(crate) access: Option<PathBuf>,
}

impl StartOptions {
    /// `true` if the node denies anonymous clients, whatever the access rules say.
    ///
    /// Where `--private` has created the cluster, it became the first rules, which operators have
    /// always been free to change. With `--join-only`, all nodes have to behave alike.
    pub(crate) fn is_private(&self, identity: &Identity) -> bool {
        let began_private =
            matches!(&identity.origin, Origin::Founder(it) if it.access == PRIVATE_RULES);
        self.private && (self.join_only || !began_private)
    }
}
