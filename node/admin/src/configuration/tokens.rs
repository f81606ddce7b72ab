//! Lists and changes the client tokens in the cluster state, and records when tokens are used.

use std::{
    collections::HashSet,
    sync::{Arc, Weak},
    time::Duration,
};

use tonic::Status;
use weir_auth::access::{Access, AccessSource, Identity};
use weir_core::background::Task;
use weir_metadata::{
    Command,
    client_tokens::{ClientTokens, TokenEdit},
};
use weir_proto::cluster::{EditTokensRequest, GetTokensResponse, Rules};

use super::{Configuration, access_change, change::Change};
use crate::guard::Guard;

/// A use is recorded if the recorded one is older than this, because every change of the cluster
/// state writes all of it.
const USE_PRECISION_SECONDS: u64 = 3_600;

/// Interval of the checks for unrecorded uses.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

impl Configuration {
    /// Returns the rules, with the token `name`, or with all tokens if that is empty.
    pub(crate) async fn tokens(&self, name: &str) -> Result<GetTokensResponse, Status> {
        let state = self.cluster.fresh_state().await?;
        let mut tokens = state.client_tokens.clone();
        if !name.is_empty() {
            // One token of each role shows that the role is in use.
            let mut roles = HashSet::new();
            let selected = tokens
                .by_name
                .iter()
                .filter(|(text, token)| *text == name || roles.insert(&token.role));
            let by_name = Arc::new(
                selected
                    .map(|(name, token)| (name.clone(), Arc::clone(token)))
                    .collect(),
            );
            tokens = ClientTokens {
                by_name,
                ..ClientTokens::default()
            };
        }
        let json =
            serde_json::to_string(&tokens).map_err(|error| Status::internal(error.to_string()))?;
        Ok(GetTokensResponse {
            rules: Some(Rules {
                text: state.access.text.clone(),
                revision: state.access.revision,
            }),
            tokens: Some(json),
            cluster_time: self.cluster.now(),
        })
    }

    pub(crate) async fn edit_tokens(
        &self,
        request: EditTokensRequest,
        guard: &Guard,
    ) -> Result<String, Status> {
        let edit: TokenEdit = serde_json::from_str(&request.edit)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        Access::check_edit(&edit).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let rules = request
            .rules
            .ok_or_else(|| Status::invalid_argument("the rules are missing"))?;
        let state = self.cluster.fresh_state().await?;
        check_renewal(&state.client_tokens, &edit, &guard.operator.identity)?;
        let tokens = state
            .client_tokens
            .edited(&edit)
            .map_err(Status::failed_precondition)?;
        let rules = match access_change(&state, &tokens, rules).await?.command {
            Some(Command::SetAccess { text, .. }) => Some(text),
            _ => None,
        };
        let message = format!(
            "{} tokens are added, and {} revoked",
            edit.add.len(),
            edit.remove.len()
        );
        let command = Command::EditTokens {
            edit,
            rules,
            replaces: state.access.revision,
        };
        Change::new(command, message)
            .commit(&self.cluster, &state, guard)
            .await
    }
}

fn check_renewal(
    tokens: &ClientTokens,
    edit: &TokenEdit,
    operator: &Identity,
) -> Result<(), Status> {
    if let Identity::Token(name) = operator
        && let Some((old, new)) = tokens.by_name.get(&**name).zip(edit.add.get(&**name))
        && new.expires_at.unwrap_or(u64::MAX) > old.expires_at.unwrap_or(u64::MAX)
    {
        return Err(Status::permission_denied(
            "a token cannot extend its own life; use another admin's token, or a node's own machine",
        ));
    }
    Ok(())
}

/// Records the uses of tokens that this node has seen. Ends when the admin listener is dropped.
pub(crate) async fn record_uses(weak: Weak<Configuration>, source: AccessSource, task: Task) {
    while let Some(cluster) = weak
        .upgrade()
        .map(|configuration| configuration.cluster.clone())
    {
        let state = cluster.consensus.state().borrow().clone();
        let access = source
            .now()
            .filter(|_| cluster.consensus.roles().leader.is_some());
        let uses = access
            .map(|access| unrecorded_uses(&access.rules, &state.client_tokens, cluster.now()));
        if let Some(uses) = uses.filter(|uses| !uses.is_empty())
            && let Err(status) = task
                .run(cluster.propose(Command::TokensUsed { uses }))
                .await
        {
            tracing::debug!(%status, "cannot record the uses of tokens; will retry");
        }
        drop((cluster, state));
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

fn unrecorded_uses(access: &Access, tokens: &ClientTokens, now: u64) -> Vec<(String, Option<u64>)> {
    let used = access.credentials().filter_map(|token| {
        let at = token.used_at()?.min(now);
        let recorded = tokens.last_used.get(&token.name);
        recorded
            .is_none_or(|recorded| at >= recorded + USE_PRECISION_SECONDS)
            .then(|| (token.name.clone(), Some(at)))
    });
    let in_rules: HashSet<_> = access.token_names().collect();
    let gone = tokens
        .last_used
        .keys()
        .filter(|key| !tokens.by_name.contains_key(*key) && !in_rules.contains(key.as_str()));
    used.chain(gone.map(|name| (name.clone(), None))).collect()
}
