//! Reads a cluster's access rules together with its tokens, and changes both in one step.

use std::time::Duration;

use anyhow::Context;
use tonic::{Code, Status};
use weir_admin::guard::Consent;
use weir_auth::access::{Access, StoredRules, edit};
use weir_metadata::client_tokens::{ClientTokens, TokenEdit};
use weir_proto::cluster::{EditTokensRequest, GetTokensRequest, Rules};

use super::admin_client::Client;
use crate::cli::NodeArgs;

/// Maximum number of attempts to change the rules while other clients change them too.
const MAX_ATTEMPTS: u64 = 100;

/// The longest pause between two attempts grows by this much with each.
const BACKOFF_MILLIS: u64 = 20;

const MAX_RESPONSE_BYTES: usize = 64 << 20;

pub(crate) struct Current {
    pub(crate) rules: Rules,
    pub(crate) tokens: ClientTokens,
    /// The cluster time, in Unix seconds.
    pub(crate) now: u64,
}

impl Current {
    /// Reads what a change of the token `name` depends on, or everything if that is empty.
    pub(crate) async fn read(admin: &mut Client, name: &str) -> anyhow::Result<Self> {
        let mut large = admin.clone().max_decoding_message_size(MAX_RESPONSE_BYTES);
        let response = large
            .get_tokens(GetTokensRequest { name: name.into() })
            .await?
            .into_inner();
        Ok(Self {
            now: response.cluster_time,
            tokens: serde_json::from_str(response.tokens())
                .context("the node sent no valid tokens")?,
            rules: response.rules.unwrap_or_default(),
        })
    }

    pub(crate) fn access(&self) -> anyhow::Result<Access> {
        Ok(Access::read(&self.rules.text)?.with_tokens(&self.tokens))
    }

    /// Replaces the rules and edits the tokens. Returns the node's message.
    pub(crate) async fn replace(
        &self,
        admin: &mut Client,
        text: String,
        edit: &TokenEdit,
        consent: Consent,
    ) -> Result<String, Status> {
        let rules = Rules {
            text,
            revision: self.rules.revision,
        };
        let response = if edit.is_empty() {
            admin.set_access(consent.request(rules)).await?
        } else {
            let edit = serde_json::json!(edit).to_string();
            admin
                .edit_tokens(consent.request(EditTokensRequest {
                    rules: Some(rules),
                    edit,
                }))
                .await?
        };
        Ok(response.into_inner().message)
    }
}

/// Edits the rules as operators see them with `apply`, and retries if somebody else has changed them
/// in the meantime. `name` is as for [`Current::read`]. Returns the new rules and the node's
/// message.
pub(crate) async fn change(
    node: &NodeArgs,
    name: &str,
    consent: Consent,
    mut apply: impl FnMut(&str, &Current) -> anyhow::Result<(String, TokenEdit)>,
) -> anyhow::Result<(Access, String)> {
    let mut admin = node.admin().await?;
    let mut current = Current::read(&mut admin, name).await?;
    let mut attempts = 1..MAX_ATTEMPTS;
    loop {
        let stored = StoredRules::parse(&current.rules.text);
        let (text, edit) = apply(&stored.text, &current)?;
        let tokens = current.tokens.edited(&edit).map_err(anyhow::Error::msg)?;
        let access = Access::read(&text)?.with_tokens(&tokens);
        let status = match current.replace(&mut admin, text, &edit, consent).await {
            Ok(message) => return Ok((access, message)),
            Err(status) => status,
        };
        let is_rejected = matches!(
            status.code(),
            Code::FailedPrecondition | Code::InvalidArgument
        );
        let Some(attempt) = attempts.next().filter(|_| is_rejected) else {
            return Err(status.into());
        };
        tokio::time::sleep(Duration::from_millis(rand::random_range(
            0..attempt * BACKOFF_MILLIS,
        )))
        .await;
        let before = std::mem::replace(&mut current, Current::read(&mut admin, name).await?);
        if before.rules == current.rules && before.tokens.by_name == current.tokens.by_name {
            return Err(status.into());
        }
    }
}

/// Completes a document that an operator has written. An invalid one stays as it is, so that its
/// error comes from the check of the whole change.
pub(crate) fn complete(document: &str) -> String {
    edit::complete(document).unwrap_or_else(|_| document.to_owned())
}
