//! The initial access rules of a cluster.
//!
//! The first token is stored in the data directory instead of being printed. A container's output
//! stays in its log, which more people can read than its volume.

use std::path::{Path, PathBuf};

use anyhow::Context;
use weir_auth::{
    access::{Access, INITIAL_TOKEN, Identity, Permission, new_token},
    tls::authority::{self, PRIVATE},
};
use weir_core::text_file;

use crate::{
    cli::shared::{access_rules::token_entry, terminal::note},
    config::{Config, PRIVATE_RULES},
    data_dir::INITIAL_TOKEN_FILE,
};

/// The access rules of a new cluster.
pub(crate) struct FirstRules {
    pub(crate) text: String,
    /// The push token that the rules name, if it was generated with them.
    pub(crate) token: Option<String>,
}

impl FirstRules {
    /// Returns rules under which anyone may pull, and a newly generated token may push.
    pub(crate) fn with_new_token() -> Self {
        let token = new_token();
        let rule = |who: &str, may: &str| format!("[[rule]]\nwho = {who:?}\nmay = {may:?}\n\n");
        let push = rule(&format!("token:{INITIAL_TOKEN}"), "push");
        Self {
            text: push + &rule("anyone", "pull") + token_entry(INITIAL_TOKEN, &token).trim_start(),
            token: Some(token),
        }
    }

    /// Returns rules that deny everything until an operator creates tokens.
    pub(crate) fn private() -> Self {
        Self {
            text: PRIVATE_RULES.into(),
            token: None,
        }
    }

    pub(crate) fn read(file: &Path) -> anyhow::Result<Self> {
        let text = text_file::read(file);
        let text = text.with_context(|| format!("cannot read {}", file.display()))?;
        Access::parse(&text).with_context(|| file.display().to_string())?;
        if text.trim().is_empty() {
            let file = file.display();
            note(&format!(
                "warning: {file} is empty, so anyone who reaches the cluster over TLS may push"
            ));
        }
        Ok(Self { text, token: None })
    }

    /// Writes the token, if there is one, to the new node's data directory. Returns the path of the
    /// file.
    pub(crate) fn save_token(&self, data: &Path) -> anyhow::Result<Option<PathBuf>> {
        let Some(token) = &self.token else {
            return Ok(None);
        };
        let file = data.join(INITIAL_TOKEN_FILE);
        authority::write(&file, &format!("{token}\n"), PRIVATE)?;
        Ok(Some(file))
    }

    /// Returns the permission of a client without credentials.
    pub(crate) fn anonymous_permission(&self, config: &Config) -> Option<Permission> {
        let port = config.listen.client.port();
        let rules = Access::parse(&self.text).ok()?;
        rules.decide(&Identity::Anonymous, port, "").may
    }
}
