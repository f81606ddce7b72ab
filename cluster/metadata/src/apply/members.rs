//! Commands on the node table: add, announce, drain, remove, replace, relabel.
//!
//! Invariants: a removed ID is never reused, and the last owner cannot leave. An epoch is retired
//! only after its handoff is complete, so no placement that may still be needed to find a blob is
//! dropped.

use weir_core::Epoch;

use super::{
    CHANGED, Change, MAX_LABEL_BYTES, MAX_MEMBERS, MAX_WEIGHT, Member, MemberStatus, NodeId,
    Rejection, UNCHANGED, begin_epoch, check_epoch_limit,
};
use crate::ClusterState;

pub(super) fn add(
    state: &mut ClusterState,
    id: NodeId,
    member: Member,
) -> Result<Change, Rejection> {
    if let Some(row) = state.members.get(&id) {
        return if row.name == member.name {
            // The same node is retrying. Its addresses are updated by `Announce`.
            Ok(UNCHANGED)
        } else {
            Err(format!("node id {id} belongs to member {:?}", row.name))
        };
    }
    if state.removed.contains(&id) {
        return Err(format!("node {id} was removed from the cluster"));
    }
    let taken = state
        .members
        .iter()
        .find(|(_, row)| row.name == member.name);
    if let Some((other, _)) = taken {
        return Err(format!(
            "the name {:?} is taken by node {other}",
            member.name
        ));
    }
    if state.members.len() >= MAX_MEMBERS {
        return Err(format!("a cluster has at most {MAX_MEMBERS} members"));
    }
    check_member(&member)?;
    let status = MemberStatus::Joining;
    let boot = 0;
    let row = Member {
        status,
        boot,
        ..member
    };
    state.members.insert(id, row);
    Ok(CHANGED)
}

pub(super) fn announce(
    state: &mut ClusterState,
    id: NodeId,
    addresses: [String; 3],
    boot: u64,
    known_boots: &[u64],
) -> Result<Change, Rejection> {
    for address in &addresses {
        check_label("address", address)?;
    }
    let was_removed = state.removed.contains(&id);
    let Some(member) = state.members.get_mut(&id) else {
        let reason = if was_removed {
            "was removed from the cluster"
        } else {
            "is not a member"
        };
        return Err(format!("node {id} {reason}"));
    };
    if !is_next_boot(member.boot, boot, known_boots) {
        return Err(format!(
            "node {id} runs from an older copy of its data directory: it has started since \
             that copy was made"
        ));
    }
    // The address may be another member's old one, since machines can swap addresses. That member
    // will announce its own, and each call names the node that it is intended for.
    let [peer_address, client_address, admin_address] = addresses;
    let row = Member {
        peer_address,
        client_address,
        admin_address,
        boot,
        ..member.clone()
    };
    let changed = row != *member;
    *member = row;
    Ok(Change { changed })
}

/// Returns `true` if `boot` may follow the last announced boot of a node: either its data directory
/// knows the announced boot, or the same boot is being announced again.
#[must_use]
pub(crate) fn is_next_boot(announced: u64, boot: u64, known_boots: &[u64]) -> bool {
    announced == 0 || announced == boot || known_boots.contains(&announced)
}

pub(super) fn drain(state: &mut ClusterState, id: NodeId, on: bool) -> Result<Change, Rejection> {
    let status = status_of(state, id)?;
    let wanted = match (status, on) {
        (MemberStatus::Draining, true)
        | (MemberStatus::Active, false)
        | (MemberStatus::Joining, false) => return Ok(UNCHANGED),
        // A joining node owns nothing yet, so no new epoch is needed.
        (MemberStatus::Joining, true) => {
            set_status(state, id, MemberStatus::Draining);
            return Ok(CHANGED);
        }
        (MemberStatus::Active, true) => MemberStatus::Draining,
        // Like any joining node, it becomes an owner once it has caught up.
        (MemberStatus::Draining, false) => {
            set_status(state, id, MemberStatus::Joining);
            return Ok(CHANGED);
        }
    };
    check_owners_left(state, id)?;
    check_epoch_limit(state)?;
    set_status(state, id, wanted);
    begin_epoch(state);
    Ok(CHANGED)
}

pub(super) fn remove(
    state: &mut ClusterState,
    id: NodeId,
    force: bool,
) -> Result<Change, Rejection> {
    let status = status_of(state, id)?;
    let owns = state.epochs.iter().any(|plan| plan.nodes.contains_key(&id));
    if !force && status == MemberStatus::Active {
        return Err(format!("node {id} owns blobs; drain it first"));
    }
    if !force && owns {
        return Err(format!(
            "node {id} has not drained yet: blobs are still moving away from it"
        ));
    }
    if status == MemberStatus::Active {
        check_owners_left(state, id)?;
    }
    remove_member(state, id);
    let is_owner = |plan: &super::EpochPlan| plan.nodes.contains_key(&id);
    // Removal is the remedy when handoffs are stuck on a dead node, so it may start an epoch even
    // when the epoch limit is reached.
    if state.epochs.last().is_some_and(is_owner) {
        begin_epoch(state);
    }
    retire(state);
    Ok(CHANGED)
}

pub(super) fn replace(
    state: &mut ClusterState,
    old: NodeId,
    id: NodeId,
    member: Member,
) -> Result<Change, Rejection> {
    status_of(state, old)?;
    let name = &state.members[&old].name;
    if *name != member.name {
        return Err(format!(
            "node {old} is named {name:?}, not {:?}",
            member.name
        ));
    }
    if state.members.contains_key(&id) || state.removed.contains(&id) {
        return Err(format!("node id {id} is taken"));
    }
    check_member(&member)?;
    // The old node nominally remains an owner in the current epoch until the new one has caught up,
    // because one epoch change moves less data than two.
    remove_member(state, old);
    add(state, id, member)?;
    retire(state);
    Ok(CHANGED)
}

pub(super) fn relabel(
    state: &mut ClusterState,
    id: NodeId,
    zone: String,
    host: String,
    weight: u32,
) -> Result<Change, Rejection> {
    status_of(state, id)?;
    let row = Member {
        zone,
        host,
        weight,
        ..state.members[&id].clone()
    };
    if state.members[&id] == row {
        return Ok(UNCHANGED);
    }
    check_member(&row)?;
    let moves = row.status == MemberStatus::Active;
    if moves {
        check_epoch_limit(state)?;
    }
    state.members.insert(id, row);
    if moves {
        begin_epoch(state);
    }
    Ok(CHANGED)
}

pub(super) fn handed_off(
    state: &mut ClusterState,
    id: NodeId,
    epoch: Epoch,
) -> Result<Change, Rejection> {
    let Some(current) = state.epochs.last_mut() else {
        return Err("the cluster has no epoch yet".into());
    };
    if current.epoch != epoch {
        // A handoff mark for a superseded epoch is irrelevant.
        return Ok(UNCHANGED);
    }
    if !current.nodes.contains_key(&id) {
        return Err(format!("node {id} owns nothing in epoch {epoch}"));
    }
    if !current.handed_off.insert(id) {
        return Ok(UNCHANGED);
    }
    retire(state);
    Ok(CHANGED)
}

/// Retires all epochs except the current one, once every current owner that is still a member has
/// finished its handoff.
fn retire(state: &mut ClusterState) {
    let Some(current) = state.epochs.last() else {
        return;
    };
    let mut owners = current
        .nodes
        .keys()
        .filter(|id| state.members.contains_key(id));
    let all_hold = owners.all(|id| current.handed_off.contains(id));
    if all_hold && state.epochs.len() > 1 {
        state.epochs.drain(..state.epochs.len() - 1);
    }
}

fn remove_member(state: &mut ClusterState, id: NodeId) {
    state.members.remove(&id);
    state.removed.insert(id);
}

fn status_of(state: &ClusterState, id: NodeId) -> Result<MemberStatus, Rejection> {
    match state.members.get(&id) {
        Some(member) => Ok(member.status),
        None if state.removed.contains(&id) => Err(format!("node {id} was removed already")),
        None => Err(format!("node {id} is not a member")),
    }
}

fn set_status(state: &mut ClusterState, id: NodeId, status: MemberStatus) {
    if let Some(member) = state.members.get_mut(&id) {
        member.status = status;
    }
}

/// Fails if `id` is the last active member.
fn check_owners_left(state: &ClusterState, id: NodeId) -> Result<(), Rejection> {
    let others = state
        .members
        .iter()
        .any(|(other, member)| *other != id && member.status == MemberStatus::Active);
    if others {
        return Ok(());
    }
    Err(format!(
        "node {id} is the last one that owns blobs; add another node first"
    ))
}

fn check_member(member: &Member) -> Result<(), Rejection> {
    for (what, text) in [
        ("name", &member.name),
        ("zone", &member.zone),
        ("host", &member.host),
        ("peer address", &member.peer_address),
    ] {
        if text.is_empty() {
            return Err(format!("the {what} of a member is empty"));
        }
    }
    for (what, text) in [
        ("name", &member.name),
        ("zone", &member.zone),
        ("host", &member.host),
        ("address", &member.peer_address),
        ("address", &member.client_address),
        ("address", &member.admin_address),
    ] {
        check_label(what, text)?;
    }
    if !(1..=MAX_WEIGHT).contains(&member.weight) {
        return Err(format!(
            "weight is {}, expected 1 to {MAX_WEIGHT}",
            member.weight
        ));
    }
    Ok(())
}

fn check_label(what: &str, text: &str) -> Result<(), Rejection> {
    if text.len() > MAX_LABEL_BYTES {
        return Err(format!(
            "a member's {what} has {} bytes, at most {MAX_LABEL_BYTES} are allowed",
            text.len()
        ));
    }
    Ok(())
}
