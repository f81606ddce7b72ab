//! Dry run of a change (`weir plan`): the slots and bytes that it would move.

use std::collections::BTreeSet;

use tonic::Status;
use weir_core::{Error, task::spawn_blocking, types::units::display::bytes_text};
use weir_metadata::{
    ClusterState,
    membership::choose_voters,
    placement::preview::{Change, Preview, preview},
};
use weir_monitor::{
    member_reports::MemberReports,
    status::{Plan, PlanNode},
};
use weir_proto::cluster::PlanRequest;

use crate::{
    configuration as change_settings,
    members::{self, Members},
    to_status,
};

impl Members {
    /// Computes the placement after a change, and compares it with the current one.
    pub(crate) async fn plan(&self, request: &PlanRequest) -> Result<Plan, Status> {
        let state = self.cluster.fresh_state().await?;
        let (change, description) = change(&state, request)?;
        let reports = self.monitor.poll_members().await;
        let bytes = reports.responding().map(|(id, report)| (id, report.bytes));
        let bytes = bytes.collect();
        let looked_at = change.clone();
        let looking_at = state.clone();
        // This builds two slot tables, which takes tens of milliseconds in a large cluster.
        let looking = move || preview(&looking_at, &looked_at, &bytes);
        let seen = spawn_blocking(looking)
            .await
            .map_err(|error| Status::internal(error.to_string()))?
            .map_err(|error| match error {
                Error::Invalid(reason) => {
                    Status::failed_precondition(format!("this would be rejected: {reason}"))
                }
                error => to_status(error),
            })?;
        let mut notes = notes(&seen, &reports);
        if let Change::Remove(id) = change {
            let slots = self.last_copy_slots(&state, id).await;
            if slots > 0 {
                notes.push(format!("{slots} of 16384 slots may lose their last copies"));
            }
        }
        Ok(document(description, &seen, &reports, notes))
    }
}

/// Parses the change in a request, and returns it with a description.
fn change(state: &ClusterState, request: &PlanRequest) -> Result<(Change, String), Status> {
    let PlanRequest {
        add_zone,
        add_weight,
        drain,
        remove,
        relabel,
        settings,
    } = request;
    let requested = [
        !add_zone.is_empty(),
        !drain.is_empty(),
        !remove.is_empty(),
        relabel.is_some(),
        !settings.is_empty(),
    ];
    if requested.iter().filter(|requested| **requested).count() > 1 {
        return Err(Status::invalid_argument("plan one change at a time"));
    }
    let name = |id| &state.members[&id].name;
    if !add_zone.is_empty() {
        let zone = add_zone.clone();
        let weight = (*add_weight).max(1);
        members::check_weight(weight)?;
        let description = format!("a node joins in zone {zone} with weight {weight}");
        return Ok((Change::Join { zone, weight }, description));
    }
    if !drain.is_empty() {
        let id = members::find(state, drain)?;
        return Ok((Change::Drain(id), format!("{} drains", name(id))));
    }
    if !remove.is_empty() {
        let id = members::find(state, remove)?;
        let description = format!("{} is removed as dead", name(id));
        return Ok((Change::Remove(id), description));
    }
    if let Some(request) = relabel {
        let id = members::find(state, &request.node)?;
        let row = members::relabelled(&state.members[&id], request)?;
        let description = format!(
            "{} is in zone {}, on host {}, with weight {}",
            row.name, row.zone, row.host, row.weight
        );
        let change = Change::Relabel {
            id,
            zone: row.zone,
            host: row.host,
            weight: row.weight,
        };
        return Ok((change, description));
    }
    if !settings.is_empty() {
        let settings = change_settings::changed(state, settings)?;
        let description = change_settings::differences(&state.settings, &settings);
        return Ok((Change::Settle(settings), description));
    }
    Ok((Change::Nothing, "data that is moving now".into()))
}

/// Returns warnings about nodes that would be too small, after the change, and about
/// nodes that do not respond.
fn notes(seen: &Preview, reports: &MemberReports) -> Vec<String> {
    let mut notes = Vec::new();
    for node in &seen.nodes {
        let capacity = reports.report(node.id).map(|report| report.capacity_bytes);
        if let Some(capacity) = capacity.filter(|capacity| node.bytes_after > *capacity) {
            notes.push(format!(
                "{} would hold {} and has space for {}: it will evict blobs, or reject uploads",
                reports.name(node.id),
                bytes_text(node.bytes_after),
                bytes_text(capacity)
            ));
        }
    }
    let unresponsive: Vec<_> = reports
        .by_node
        .keys()
        .filter(|id| !reports.is_up(**id))
        .map(|id| reports.name(*id))
        .collect();
    if !unresponsive.is_empty() {
        notes.push(format!(
            "{} do not respond; bytes are estimated without them",
            unresponsive.join(", ")
        ));
    }
    notes
}

/// Builds the document that `weir plan` prints.
fn document(change: String, seen: &Preview, reports: &MemberReports, notes: Vec<String>) -> Plan {
    let mut nodes: Vec<_> = seen
        .nodes
        .iter()
        .map(|node| {
            let is_new = seen.newcomer == Some(node.id);
            let report = reports.report(node.id);
            PlanNode {
                name: if is_new {
                    "(new)".into()
                } else {
                    reports.name(node.id)
                },
                id: if is_new {
                    String::new()
                } else {
                    node.id.to_string()
                },
                zone: node.zone.clone(),
                slots_before: node.slots_before,
                slots_after: node.slots_after,
                gains: node.gains,
                fetches_bytes: node.fetches_bytes,
                bytes_after: node.bytes_after,
                capacity_bytes: report.map_or(0, |report| report.capacity_bytes),
            }
        })
        .collect();
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    let present: BTreeSet<_> = reports.roles.voters.iter().copied().collect();
    let able = seen.state.members.keys().copied().collect();
    let voters = choose_voters(&seen.state, &present, &able);
    let (zones, singles) =
        weir_monitor::status_document::losses(&seen.state, &seen.placement, &voters);
    Plan {
        change,
        from_epoch: seen.from.0,
        to_epoch: seen.to.0,
        copies_before: seen.copies.0 as u64,
        copies_after: seen.copies.1 as u64,
        moved: seen.moved,
        ideal: seen.ideal,
        moved_bytes: seen.moved_bytes,
        moved_uncompressed_bytes: reports.compression().expand(seen.moved_bytes),
        nodes,
        zones,
        singles,
        notes,
    }
}
