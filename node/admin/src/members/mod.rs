//! Membership changes by operators: join, drain, remove, relabel.
//!
//! The rules that all nodes agree on are in [`weir_metadata`]. The checks here need more than the
//! agreed state: whether a member responds, and whether the blobs that it holds are also stored
//! elsewhere.

pub(crate) mod join_tokens;
pub(crate) mod plan;
mod private_upgrade;
pub(crate) mod rotate_ca;
mod scrub;
pub(crate) mod upgrade;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tonic::Status;
use weir_auth::tls::NodeCa;
use weir_core::{ClusterId, NodeId, report::Report, types::units::display::bytes_text};
use weir_metadata::{
    ClusterState, ClusterVersion, Command, Member, MemberStatus,
    membership::labels,
    placement::{failure_impact::last_copies, view::View},
};
use weir_monitor::{
    Monitor,
    member_reports::{MemberReports, Poller, fetch_report},
    status::count_text,
};
use weir_proto::cluster::{JoinRequest, RelabelRequest, RemoveRequest};
use weir_replication::peer::server::ScrubTrigger;

use crate::cluster_handle::ClusterHandle;

/// Number of attempts to reach a member before it counts as dead. A restart or one lost message
/// must not cost a node its membership.
const REPORT_ATTEMPTS: u32 = 3;
const REPORT_PAUSE: Duration = Duration::from_millis(500);

/// Maximum number of member names in one message.
const MAX_LISTED_NAMES: usize = 20;

/// Admin operations that change the membership, the cluster version and the cluster CA.
pub(crate) struct Members {
    pub(crate) cluster: ClusterHandle,
    pub(crate) ca: Arc<NodeCa>,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) poller: Poller,
    pub(crate) start_scrub: ScrubTrigger,
}

impl Members {
    /// Spends a join token for a node, and adds the node to the node table. A node with the name of
    /// a dead member replaces that member. A node that did not receive the response may repeat the
    /// request.
    pub(crate) async fn join(&self, request: JoinRequest) -> Result<ClusterId, Status> {
        let state = self.cluster.fresh_state().await?;
        let [oldest, newest] = [request.oldest_version, request.newest_version].map(ClusterVersion);
        let supported = state.version.check_within(oldest, newest);
        supported.map_err(|error| Status::failed_precondition(error.to_string()))?;
        let id = NodeId(request.node_id);
        let name = request.token;
        let is_other = |known: &Member| known.name != request.name || known.boot != 0;
        if state.removed.contains(&id) || state.members.get(&id).is_some_and(is_other) {
            return Err(Status::already_exists(format!(
                "the id {id} was used already"
            )));
        }
        let spend = Command::SpendJoinToken { name, id };
        let member = Member {
            name: request.name,
            zone: request.zone,
            host: request.host,
            weight: request.weight,
            peer_address: request.peer_address,
            client_address: request.client_address,
            admin_address: request.admin_address,
            status: MemberStatus::Joining,
            boot: 0,
        };
        let named = |(_, known): &(&NodeId, &Member)| known.name == member.name;
        let command = match state.members.iter().find(named) {
            None => Command::AddMember { id, member },
            Some((known, _)) if *known == id => {
                self.cluster.propose(spend).await?;
                return Ok(self.cluster.id);
            }
            Some((old, known)) => {
                let old = *old;
                let name = &known.name;
                if self.fetch_report_with_retries(old).await.is_ok() {
                    return Err(Status::already_exists(format!(
                        "the name {name:?} is taken by a node that is running ({old} at {}); \
                         choose another node.name",
                        known.peer_address
                    )));
                }
                let slots = self.last_copy_slots(&state, old).await;
                if slots > 0 {
                    return Err(Status::failed_precondition(format!(
                        "the name {name:?} is taken by a node that does not respond and may have \
                         the last copies of {slots} of 16384 slots; start it again on its own \
                         data directory or, if it is permanently lost: weir node remove --dead \
                         {name} --force-lose, and join again"
                    )));
                }
                tracing::info!(%old, new = %id, name, "a new node replaces a dead one");
                Command::Replace { old, id, member }
            }
        };
        // Spend the token after the checks above, so that their rejections do not use it up. A
        // rejection of the command does.
        self.cluster.propose(spend).await?;
        self.cluster.propose(command).await?;
        Ok(self.cluster.id)
    }

    /// Starts to drain a member, or cancels its drain.
    pub(crate) async fn drain(&self, named: &str, cancel: bool) -> Result<String, Status> {
        let state = self.cluster.fresh_state().await?;
        let id = find(&state, named)?;
        let Member { name, status, .. } = &state.members[&id];
        let on = !cancel;
        match (status, on) {
            (MemberStatus::Draining, true) => {
                return Ok(format!("{name} is draining already"));
            }
            (MemberStatus::Active | MemberStatus::Joining, false) => {
                return Ok(format!("{name} is not draining"));
            }
            (MemberStatus::Draining, false) => {}
            (MemberStatus::Active | MemberStatus::Joining, true) => {
                check_owners_left(&state, id)?;
            }
        }
        self.cluster.propose(Command::Drain { id, on }).await?;
        if !on {
            return Ok(format!(
                "the drain of {name} is cancelled; it owns its share again as soon as it has caught up"
            ));
        }
        let mut message = format!("{name} drains: its blobs move to the others");
        let others = owners(&state, id);
        if others < state.settings.replicas as usize {
            message += &format!(
                "; each blob needs {} copies, but the remaining nodes can hold only {others}",
                state.settings.replicas
            );
        }
        if let Err(reason) = fetch_report(&self.poller, id).await {
            message += &format!(
                "; it does not respond now ({reason}), so blobs that only it holds cannot move yet"
            );
        }
        Ok(message)
    }

    /// Removes a member permanently.
    pub(crate) async fn remove(&self, request: &RemoveRequest) -> Result<String, Status> {
        let state = self.cluster.fresh_state().await?;
        let id = find(&state, &request.node)?;
        let name = &state.members[&id].name;
        let response = self.fetch_report_with_retries(id).await;
        if request.dead {
            if response.is_ok() {
                return Err(Status::failed_precondition(format!(
                    "{name} is running; drain it, so that nothing is lost: weir node drain {name} \
                     --wait"
                )));
            }
            let slots = self.last_copy_slots(&state, id).await;
            if slots > 0 && !request.force_lose {
                return Err(Status::failed_precondition(format!(
                    "without {name}, {slots} of 16384 slots would lose their last copies: no \
                     other owner can serve them, or what {name} had has not moved to them yet. \
                     Bring {name} or another of their owners back or, if they are permanently \
                     lost: weir node remove --dead {name} --force-lose"
                )));
            }
            self.cluster
                .propose(Command::Remove { id, force: true })
                .await?;
            return Ok(format!(
                "{name} was removed; the other nodes restore its copies, see `weir status`"
            ));
        }
        let report = match response {
            Ok(report) => Some(report),
            Err(_) if request.force_lose => None,
            Err(reason) => {
                return Err(Status::failed_precondition(format!(
                    "{name} does not respond ({reason}); if it is permanently lost: weir node remove \
                     --dead {name}"
                )));
            }
        };
        if let Some(report) = report.filter(|_| !request.force_lose) {
            check_drained(&state, id, &report)?;
        }
        let force = request.force_lose;
        self.cluster.propose(Command::Remove { id, force }).await?;
        Ok(format!(
            "{name} was removed; stop its process. Its data directory is no longer needed"
        ))
    }

    /// Changes the zone, host or weight of a member. Labels that are not given stay unchanged.
    pub(crate) async fn relabel(&self, request: RelabelRequest) -> Result<String, Status> {
        let state = self.cluster.fresh_state().await?;
        let id = find(&state, &request.node)?;
        let old = &state.members[&id];
        let row = relabelled(old, &request)?;
        if row == *old {
            return Ok(format!(
                "nothing changes: {} has these values already",
                old.name
            ));
        }
        let moves = old.status == MemberStatus::Active;
        let command = Command::Relabel {
            id,
            zone: row.zone.clone(),
            host: row.host.clone(),
            weight: row.weight,
        };
        self.cluster.propose(command).await?;
        let after = if moves {
            "; a new epoch begins and blobs move, see `weir status`"
        } else {
            ""
        };
        Ok(format!(
            "{} is in zone {}, on host {}, with weight {}{after}. Set the same values in its \
             weir.toml",
            row.name, row.zone, row.host, row.weight
        ))
    }

    /// Fetches a member's report, with retries. On failure, returns the text of the last error.
    async fn fetch_report_with_retries(&self, id: NodeId) -> Result<Report, String> {
        let mut response = fetch_report(&self.poller, id).await;
        for _ in 1..REPORT_ATTEMPTS {
            if response.is_ok() {
                break;
            }
            tokio::time::sleep(REPORT_PAUSE).await;
            response = fetch_report(&self.poller, id).await;
        }
        response
    }

    /// Returns the number of slots whose last copies may be on this unresponsive member.
    pub(crate) async fn last_copy_slots(&self, state: &Arc<ClusterState>, id: NodeId) -> u64 {
        let reports = MemberReports::collect(&self.poller).await;
        let view = View::from_state(self.cluster.me, state, Some(&reports.view));
        last_copies(view.placements(), id, &gone(&reports, &view))
    }
}

/// Returns the owners in any active placement that are no longer members, do not respond, or whose
/// volume is out of use.
fn gone(reports: &MemberReports, view: &View) -> BTreeSet<NodeId> {
    let placed = view.placements().iter().flat_map(|p| p.nodes());
    placed.filter(|id| !reports.serves(*id)).collect()
}

/// Finds a member by name or id.
pub(crate) fn find(state: &ClusterState, named: &str) -> Result<NodeId, Status> {
    let by_name = state.members.iter().find(|(_, row)| row.name == named);
    if let Some((id, _)) = by_name {
        return Ok(*id);
    }
    match named.parse::<NodeId>() {
        Ok(id) if state.members.contains_key(&id) => Ok(id),
        Ok(id) if state.removed.contains(&id) => {
            Err(Status::not_found(format!("node {id} was removed already")))
        }
        _ => {
            let rows = state.members.values().take(MAX_LISTED_NAMES);
            let mut names: Vec<_> = rows.map(|row| row.name.as_str()).collect();
            names.sort_unstable();
            if state.members.len() > MAX_LISTED_NAMES {
                names.push("...");
            }
            Err(Status::not_found(format!(
                "no member is named {named:?}; there are {}",
                names.join(", ")
            )))
        }
    }
}

/// Returns a member with its labels changed. Rejects labels with which the node would not start.
pub(crate) fn relabelled(old: &Member, request: &RelabelRequest) -> Result<Member, Status> {
    let RelabelRequest {
        zone, host, weight, ..
    } = request;
    if zone.is_none() && host.is_none() && weight.is_none() {
        return Err(Status::invalid_argument(
            "specify what to change: --zone, --host or --weight",
        ));
    }
    for (name, label) in [("zone", zone), ("host", host)] {
        if let Some(Err(reason)) = label.as_deref().map(labels::check_label) {
            return Err(Status::invalid_argument(format!("{name} {reason}")));
        }
    }
    if let Some(weight) = weight {
        check_weight(*weight)?;
    }
    Ok(Member {
        zone: zone.clone().unwrap_or_else(|| old.zone.clone()),
        host: host.clone().unwrap_or_else(|| old.host.clone()),
        weight: weight.unwrap_or(old.weight),
        ..old.clone()
    })
}

/// Rejects a weight that would be invalid in `weir.toml`.
pub(crate) fn check_weight(weight: u32) -> Result<(), Status> {
    labels::check_weight(weight)
        .map_err(|reason| Status::invalid_argument(format!("weight {reason}")))
}

/// Returns the number of active members other than this one.
fn owners(state: &ClusterState, without: NodeId) -> usize {
    let active = state
        .members
        .iter()
        .filter(|(id, row)| **id != without && row.status == MemberStatus::Active);
    active.count()
}

/// Rejects a drain that leaves fewer owners than `write_quorum`.
fn check_owners_left(state: &ClusterState, id: NodeId) -> Result<(), Status> {
    let left = owners(state, id);
    let needed = state.settings.write_quorum as usize;
    if left >= needed {
        return Ok(());
    }
    let name = &state.members[&id].name;
    let left = match left {
        0 => "no other active member".into(),
        1 => "1 active member".to_owned(),
        _ => format!("{left} active members"),
    };
    Err(Status::failed_precondition(format!(
        "{name} cannot drain: {left} would be left, and an upload is acknowledged at {needed} \
         copies (write_quorum). Add another node first, or require fewer copies: weir settings \
         set write_quorum=..."
    )))
}

/// Rejects the removal of a member that may hold the only copy of a blob.
fn check_drained(state: &ClusterState, id: NodeId, report: &Report) -> Result<(), Status> {
    let Member { name, status, .. } = &state.members[&id];
    let advice = format!("weir node drain {name} --wait");
    if *status == MemberStatus::Active {
        return Err(Status::failed_precondition(format!(
            "{name} is active and owns blobs; drain it first: {advice}"
        )));
    }
    let repair = &report.repair;
    let mut holds = Vec::new();
    if repair.surplus_blobs > 0 {
        holds.push(format!(
            "{} ({}) {} not confirmed elsewhere",
            count_text(repair.surplus_blobs, "blob"),
            bytes_text(repair.surplus_bytes),
            if repair.surplus_blobs == 1 {
                "is"
            } else {
                "are"
            }
        ));
    }
    let epochs: Vec<_> = state
        .epochs
        .iter()
        .filter(|plan| plan.nodes.contains_key(&id))
        .map(|plan| plan.epoch.to_string())
        .collect();
    if !epochs.is_empty() {
        holds.push(format!(
            "it still serves epoch {}, from which blobs are moving",
            epochs.join(", ")
        ));
    }
    if !repair.settled && holds.is_empty() {
        // The node may hold blobs that it has not compared with the other nodes yet.
        let trouble = match &*repair.trouble {
            "" => "it has not compared all it holds with the others yet",
            trouble => trouble,
        };
        holds.push(trouble.to_owned());
    }
    // A member that never served holds nothing, even if it has compared nothing.
    let untouched = *status == MemberStatus::Joining && epochs.is_empty() && report.blobs == 0;
    if holds.is_empty() || untouched {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "{name} may hold the only copy of a blob: {}. Wait for it: {advice}",
        holds.join("; ")
    )))
}
