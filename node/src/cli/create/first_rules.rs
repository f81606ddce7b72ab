//! The initial access rules of a cluster, and `weir client-token initial`.
//!
//! The first token is stored in the data directory instead of being printed. A container's output
//! stays in its log, which more people can read than its volume.

use std::{
    io,
    path::{Path, PathBuf},
};

use anyhow::{Context, bail};
use clap::Args;
use weir_auth::{
    access::{Access, INITIAL_TOKEN, Identity, Permission, new_token},
    tls::authority::{self, PRIVATE},
};
use weir_core::text_file;

use crate::{
    cli::{ConfigArgs, Output, access::token_entry, terminal::note},
    config::{Config, PRIVATE_RULES},
    data_dir::INITIAL_TOKEN_FILE,
};

/// The access rules of a new cluster.
pub(in crate::cli) struct FirstRules {
    pub(in crate::cli) text: String,
    /// The push token that the rules name, if it was generated with them.
    pub(super) token: Option<String>,
}

impl FirstRules {
    /// Returns rules under which anyone may pull, and a newly generated token may push.
    pub(in crate::cli) fn with_new_token() -> Self {
        let token = new_token();
        let rule = |who: &str, may: &str| format!("[[rule]]\nwho = {who:?}\nmay = {may:?}\n\n");
        let push = rule(&format!("token:{INITIAL_TOKEN}"), "push");
        Self {
            text: push + &rule("anyone", "pull") + token_entry(INITIAL_TOKEN, &token).trim_start(),
            token: Some(token),
        }
    }

    /// Returns rules that deny everything until an operator creates tokens.
    pub(in crate::cli) fn private() -> Self {
        Self {
            text: PRIVATE_RULES.into(),
            token: None,
        }
    }

    pub(in crate::cli) fn read(file: &Path) -> anyhow::Result<Self> {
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
    pub(in crate::cli) fn save_token(&self, data: &Path) -> anyhow::Result<Option<PathBuf>> {
        let Some(token) = &self.token else {
            return Ok(None);
        };
        let file = data.join(INITIAL_TOKEN_FILE);
        authority::write(&file, &format!("{token}\n"), PRIVATE)?;
        Ok(Some(file))
    }

    /// Returns the permission of a client without credentials.
    pub(super) fn anonymous_permission(&self, config: &Config) -> Option<Permission> {
        let port = config.listen.client.port();
        let rules = Access::parse(&self.text).ok()?;
        rules.decide(&Identity::Anonymous, port, "").may
    }
}

/// Print the push token with which the cluster was created
///
/// `weir serve --create` and `weir init --secure` store it as push.token in the data
/// directory of the first node. Run this command there, and then delete the file, which
/// does not revoke the token. `weir status` reports the file for as long as it works.
///
/// Example:
///   docker exec cache weir client-token initial > ci.token
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(in crate::cli) struct PushToken {
    #[command(flatten)]
    config: ConfigArgs,
    #[command(flatten)]
    output: Output,
}

impl PushToken {
    pub(in crate::cli) fn run(self) -> anyhow::Result<()> {
        let file = self.config.load()?.node.data.join(INITIAL_TOKEN_FILE);
        match text_file::read(&file) {
            Ok(token) => {
                let token = token.trim();
                self.output
                    .report(token, &serde_json::json!({ "token": token }));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => bail!(
                "{} does not exist. Only the node that created the cluster has it, and only if it \
                 created the access rules too. To create another token, see `weir client-token`",
                file.display()
            ),
            Err(error) => bail!("cannot read {}: {error}", file.display()),
        }
        Ok(())
    }
}
