//! Commands that create, spend and revoke join tokens.
//!
//! A token is spent on the ID that the new node has chosen. If the response is lost, the node can
//! therefore repeat its request. Once the node has started, the token no longer admits it.

use super::{CHANGED, Change, MAX_JOIN_TOKENS, NodeId, Rejection, UNCHANGED};
use crate::{ClusterState, JoinToken};

/// Adds a join token, and removes expired ones.
pub(super) fn create(
    state: &mut ClusterState,
    name: u64,
    token: JoinToken,
    now: u64,
) -> Result<Change, Rejection> {
    if state.join_tokens.contains_key(&name) || token.expires_at <= now {
        return Ok(UNCHANGED);
    }
    state.join_tokens.retain(|_, known| known.expires_at > now);
    if state.join_tokens.len() >= MAX_JOIN_TOKENS {
        return Err(format!(
            "there are {MAX_JOIN_TOKENS} join tokens; use one of them, or wait until one expires"
        ));
    }
    state.join_tokens.insert(name, token);
    Ok(CHANGED)
}

pub(super) fn spend(state: &mut ClusterState, name: u64, id: NodeId) -> Result<Change, Rejection> {
    let has_started = state.members.get(&id).is_some_and(|row| row.boot != 0);
    let has_joined = has_started || state.removed.contains(&id);
    let Some(token) = state.join_tokens.get_mut(&name) else {
        return Err("this join token is not known, or has expired".into());
    };
    if token.uses == 0 {
        return Err(
            "this join token was revoked; create another one: weir join-token create".into(),
        );
    }
    if token.nodes.contains(&id) && !has_joined {
        return Ok(UNCHANGED);
    }
    if has_joined || token.nodes.len() >= token.uses as usize {
        return Err("this join token was used already".into());
    }
    token.nodes.insert(id);
    Ok(CHANGED)
}

/// Revokes all join tokens, including for nodes that have spent one and could still repeat their
/// request.
pub(super) fn revoke(state: &mut ClusterState) -> Change {
    let mut change = UNCHANGED;
    for token in state
        .join_tokens
        .values_mut()
        .filter(|token| token.uses > 0)
    {
        token.uses = 0;
        token.nodes.clear();
        change = CHANGED;
    }
    change
}
