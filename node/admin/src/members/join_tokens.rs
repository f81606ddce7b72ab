//! Join tokens: create one, look one up, revoke all.

use std::time::Duration;

use tonic::Status;
use weir_metadata::{Command, JoinToken};

use crate::{
    joining::{Invitation, JoinSecret, token_name},
    members::Members,
};

/// Maximum uses and lifetime of a join token, so that a leaked token does not grant access forever.
/// They are those of the Helm chart's join secret, which a token replaces after a revocation.
const MAX_USES: u32 = 1_000;
const MAX_SECONDS: u64 = 3_650 * 86_400;

/// Number of peer addresses that are printed with a token. A new node can use any of them.
const MAX_ADDRESSES: usize = 3;

impl Members {
    /// Creates a join token, and returns it together with the peer addresses of this node and some
    /// other nodes.
    pub(crate) async fn create_join_token(
        &self,
        uses: u32,
        seconds: u64,
    ) -> Result<String, Status> {
        if !(1..=MAX_USES).contains(&uses) || !(1..=MAX_SECONDS).contains(&seconds) {
            return Err(Status::invalid_argument(format!(
                "a join token is for 1 to {MAX_USES} nodes, and for {} days at most",
                MAX_SECONDS / 86_400
            )));
        }
        let state = self.cluster.fresh_state().await?;
        let secret = JoinSecret::mint();
        let now = self.cluster.now();
        let token = secret.token(uses, now, Duration::from_secs(seconds));
        self.cluster
            .propose(Command::CreateJoinToken {
                name: token_name(&token.key),
                token,
                now,
            })
            .await?;
        let me = self.cluster.me;
        let own = state.members.get(&me).into_iter();
        let others = state.members.iter().filter(|(id, _)| **id != me);
        let all = own
            .chain(others.map(|(_, member)| member))
            .take(MAX_ADDRESSES);
        let addresses = all.map(|member| member.peer_address.clone()).collect();
        Ok(Invitation { secret, addresses }.to_string())
    }

    /// Revokes all join tokens, the secret of `weir init` included.
    pub(crate) async fn revoke_join_tokens(&self) -> Result<String, Status> {
        self.cluster.propose(Command::RevokeJoinTokens).await?;
        Ok("all join tokens are revoked; nodes that have joined stay, see `weir node list`".into())
    }

    /// Looks up a join token by its name.
    pub(crate) async fn join_token(&self, name: u64) -> Result<Option<JoinToken>, Status> {
        let known = {
            let state = self.cluster.consensus.state();
            let state = state.borrow();
            state.join_tokens.get(&name).cloned()
        };
        if known.is_some() {
            return Ok(known);
        }
        // Another node may have created it a moment ago.
        let state = self.cluster.fresh_state().await?;
        let token = state.join_tokens.get(&name);
        // The first node creates the token of `weir init` before it announces itself.
        let has_begun = state.members.values().any(|member| member.boot != 0);
        match token {
            None if !has_begun => Err(Status::unavailable(
                "the cluster is being initialized; try again",
            )),
            token => Ok(token.cloned()),
        }
    }
}
