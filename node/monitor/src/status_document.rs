//! Builds the status document from the reports of all members.

use std::collections::{BTreeMap, BTreeSet};

use weir_auth::access::{Access, AnonymousAccess, Permission};
use weir_core::{
    NodeId, background,
    report::{Report, Traffic, VolumeReport, VolumeState},
    types::units::display::time_text,
};
use weir_metadata::{
    ClusterState, Member, MemberStatus,
    damage::MAX_DAMAGED_REFS,
    placement::{
        Placement,
        failure_impact::{impact_by_node, impact_by_zone},
    },
};

use super::Monitor;
use crate::{
    capacities::OwnerCapacities,
    clocks, copies, data_sizes, degraded,
    member_reports::MemberReports,
    safe_to_stop::SafeToStop,
    status::{
        AnonymousStatus, ArchiveStatus, ClusterStatus, DamagedRef, DegradedGuarantee, EpochStatus,
        ExpiringToken, NodeLoss, NodeStatus, Setting, UpstreamStatus, ZoneLoss,
        certificates::expiries, guarantees_text,
    },
};

pub fn document(
    monitor: &Monitor,
    reports: &MemberReports,
    promises: Vec<DegradedGuarantee>,
    last_hour: Traffic,
) -> ClusterStatus {
    let view = &reports.view;
    let settings = &view.state().settings;
    let members = reports.members();
    let capacities = OwnerCapacities::of(reports);
    let now = clocks::median_reported_time(reports);
    let mut nodes: Vec<_> = members
        .iter()
        .map(|(id, member)| row(reports, &capacities, now, *id, member))
        .collect();
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    let left = reports.pending_transfer();
    let voters: BTreeSet<_> = reports.roles.voters.iter().copied().collect();
    let losses = view
        .current()
        .map(|current| losses(view.state(), current, &voters));
    let (zones, singles) = losses.unwrap_or_default();
    let safe = SafeToStop::of(reports, &singles);
    let leader = reports.leader();
    let copies = copies::by_slot(reports);
    let weaker = degraded::promises(reports).into_iter().map(|entry| {
        let promises = guarantees_text(entry.promises);
        format!("{} ({promises})", entry.what)
    });
    let authority = &view.state().authority;
    let upstreams = view.state().upstreams.iter();
    let upstreams = upstreams.map(|(name, upstream)| UpstreamStatus {
        name: name.clone(),
        url: upstream.url.clone(),
    });
    let damaged = view.state().retention.damaged.refs.iter();
    let damaged = damaged.map(|(key, damage)| DamagedRef {
        instance: key.instance.clone(),
        uri: key.uri.clone(),
        blob: damage.blob.to_string(),
    });
    let hidden = reports
        .hidden_pins
        .named
        .iter()
        .map(|(damaged, _)| damaged.clone());
    let holders = reports
        .responding()
        .filter(|(_, report)| report.holds_upgrade);
    ClusterStatus {
        tasks: background::list(),
        expiring_tokens: ExpiringToken::among(&view.state().client_tokens, now),
        anonymous: Some(anonymous(reports)),
        cluster: monitor.cluster.to_string(),
        seen_by: reports.name(monitor.poller.me),
        leader: leader.and_then(|id| Some(members.get(&id)?.name.clone())),
        term: reports.roles.term,
        epoch: view.epoch().0,
        older_epochs: view.placements().len().saturating_sub(1) as u64,
        replicas: settings.replicas,
        write_quorum: settings.write_quorum,
        cluster_version: view.state().version.0,
        under_replicated: copies::under_replicated(reports, &copies),
        weaker: weaker.collect(),
        nodes,
        promises,
        epochs: epochs(reports),
        bytes_left: left.bytes,
        bytes_per_second: left.bytes_per_second,
        eta_seconds: left.seconds(),
        zones,
        singles,
        last_hour,
        data: data_sizes::of(reports),
        settings: settings_of(view.state()),
        retention: reports.view.state().retention.usage.clone(),
        retention_pass_pending: reports.view.state().retention.is_pass_pending(),
        copies,
        safe_to_stop: safe.entirely,
        safe_except_results: safe.except_results,
        ca_rotation: authority
            .rotation
            .map(|rotation| rotation.phase.name().to_owned()),
        former_client_ca: authority.has_former_client_ca,
        archive: ArchiveStatus::of(view.state(), now),
        upstreams: upstreams.collect(),
        damaged_refs: damaged.chain(hidden).take(MAX_DAMAGED_REFS).collect(),
        finalizes_at: reports
            .seconds_to_finalization()
            .map(|seconds| time_text(now + seconds)),
        upgrade_held_by: holders.map(|(id, _)| reports.name(id)).collect(),
        waiting_for_finalize: waiting_for_finalize(view.state()),
        purge_pending_on: purge_pending_on(view.state()),
    }
}

/// Describes what anonymous clients may do. A node without readable rules denies everything.
fn anonymous(reports: &MemberReports) -> AnonymousStatus {
    let state = reports.view.state();
    let AnonymousAccess { may, text } = match Access::read(&state.access.text) {
        Ok(access) if state.cluster.is_some() => AnonymousAccess::of(&access),
        _ => AnonymousAccess::everywhere(None),
    };
    AnonymousStatus {
        may: may.map_or("nothing", Permission::name).into(),
        text: format!("anonymous clients may {text}"),
    }
}

fn purge_pending_on(state: &ClusterState) -> Vec<String> {
    let purges = &state.blob_purges;
    let newest = purges
        .list()
        .into_keys()
        .next_back()
        .map_or(0, |purge| purge.number);
    let pending = state
        .members
        .iter()
        .filter(|(id, _)| purges.erased_by(**id) < newest);
    pending.map(|(_, member)| member.name.clone()).collect()
}

/// Lists the protections that are inactive while a node may run the previous release.
fn waiting_for_finalize(state: &ClusterState) -> Vec<String> {
    let is_waiting = state.cluster.is_some() && !state.version.is_finalized();
    let protection = "revocations, reverts and purges on a node that does not respond";
    Vec::from_iter(is_waiting.then(|| protection.into()))
}

/// Computes the impact of losing each zone and each single node.
pub fn losses(
    state: &ClusterState,
    placement: &Placement,
    voters: &BTreeSet<NodeId>,
) -> (Vec<ZoneLoss>, Vec<NodeLoss>) {
    let zones = impact_by_zone(state, placement, voters).into_iter();
    let singles = impact_by_node(state, placement, voters).into_iter();
    let zones = zones.map(|(zone, loss)| ZoneLoss { zone, loss });
    // A node that is no longer a member cannot be lost.
    let singles = singles.filter_map(|(id, loss)| {
        let member = state.members.get(&id)?;
        Some(NodeLoss {
            node: member.name.clone(),
            zone: member.zone.clone(),
            loss,
        })
    });
    (zones.collect(), singles.collect())
}

pub(crate) fn settings_of(state: &ClusterState) -> Vec<Setting> {
    let list = state.settings.list().into_iter();
    list.map(|(name, value)| Setting {
        name: name.into(),
        value,
    })
    .collect()
}

fn epochs(reports: &MemberReports) -> Vec<EpochStatus> {
    let plans = reports.view.state().epochs.iter().rev();
    plans
        .enumerate()
        .map(|(index, plan)| {
            // Handoff marks apply only to the current epoch.
            let waiting = if index == 0 {
                reports.owners_not_done()
            } else {
                Vec::new()
            };
            EpochStatus {
                epoch: plan.epoch.0,
                owners: plan.nodes.len() as u64,
                waiting,
            }
        })
        .collect()
}

/// Builds a member's row of the node table. `now` is the cluster time in Unix seconds.
fn row(
    reports: &MemberReports,
    capacities: &OwnerCapacities,
    now: u64,
    id: NodeId,
    member: &Member,
) -> NodeStatus {
    let roles = &reports.roles;
    let role = if reports.leader() == Some(id) {
        "leader"
    } else if roles.voters.contains(&id) {
        "voter"
    } else if roles.learners.contains(&id) {
        "learner"
    } else {
        "none"
    };
    let status = match member.status {
        MemberStatus::Joining => "joining",
        MemberStatus::Active => "active",
        MemberStatus::Draining => "draining",
    };
    let (state, report) = match reports.by_node.get(&id) {
        Some(Ok(report)) => (status, report.clone()),
        Some(Err(error)) => ("down", unreachable_report(error.clone())),
        None => ("down", unreachable_report(String::new())),
    };
    let placements = reports.view.placements();
    let current = reports.view.current();
    let unreachable = report.unreachable.keys();
    let ends = report.certificate.into_iter().flat_map(expiries);
    let seconds_by_use =
        BTreeMap::from_iter(ends.map(|(usage, end)| (usage.to_owned(), end.saturating_sub(now))));
    NodeStatus {
        unreachable: unreachable
            .map(|peer| reports.name(NodeId(*peer)))
            .collect(),
        clock_offset_seconds: clocks::offset_seconds(&report, now),
        short_of_room: capacities.is_short(id),
        oldest_write_ms: report.volume.oldest_write_ms,
        raft_trouble: report.raft_trouble,
        archive_trouble: report.archive_trouble,
        acme_trouble: report.acme_trouble,
        acme_domains: report.acme_domains,
        serves_alone: report.serves_alone,
        state_reloads: report.state_reloads,
        dropped_log_lines: report.dropped_log_lines,
        notices: report.notices,
        name: member.name.clone(),
        id: id.to_string(),
        zone: member.zone.clone(),
        host: member.host.clone(),
        state: state.into(),
        role: role.into(),
        blobs: report.blobs,
        bytes: report.bytes,
        uncompressed_bytes: report.uncompressed_bytes.max(report.bytes),
        uncompressed_backlog_bytes: report.uncompressed_backlog_bytes,
        capacity_bytes: report.capacity_bytes,
        volume: report.volume.state(),
        why: report.volume.why.clone(),
        usage: report.volume,
        version: report.version,
        newest_version: report.newest_version,
        client: member.client_address.clone(),
        peer: member.peer_address.clone(),
        admin: member.admin_address.clone(),
        weight: member.weight,
        status: status.into(),
        slots: current.map_or(0, |current| current.slots_of(id) as u64),
        epochs: placements
            .iter()
            .filter(|placement| placement.contains(id))
            .map(|placement| placement.epoch().0)
            .collect(),
        repair: report.repair,
        scrub: report.scrub,
        withdrawn_refs: report.withdrawn_refs,
        up_seconds: report.up_seconds,
        certificate_seconds: seconds_by_use.values().copied().min(),
        certificate_seconds_by_use: seconds_by_use,
    }
}

/// Returns a placeholder for the report of a member that does not respond.
fn unreachable_report(why: String) -> Report {
    Report {
        volume: VolumeReport::of(VolumeState::Unknown, why),
        ..Report::default()
    }
}
