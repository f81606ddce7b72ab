//! Finds the guarantees that are currently degraded, each with its cause and the condition that
//! ends the degradation.

use std::collections::BTreeSet;

use weir_core::{
    ClusterId, NodeId,
    report::{Report, VolumeState},
    types::{
        printable::printable,
        units::display::{bytes_text, duration_text, names_text},
    },
};
use weir_metadata::{
    MemberStatus,
    placement::degraded::{Degraded, MOVING},
};

use crate::{
    capacities::OwnerCapacities,
    clocks, links,
    member_reports::MemberReports,
    status::{
        certificates::{expiries, expiry_text},
        count_text, share_text,
    },
};

/// Returns every guarantee that is degraded at the time of the reports. Faults come before their
/// consequences, so that the list reads as a diagnosis.
pub fn promises(reports: &MemberReports) -> Vec<Degraded> {
    let each = |check: fn(&MemberReports, NodeId) -> Option<Degraded>| {
        let members = reports.by_node.keys();
        members.filter_map(move |id| check(reports, *id))
    };
    let mut degradations = Vec::from_iter(each(claimed));
    degradations.extend(each(node_down));
    degradations.extend(each(links::broken_links_to));
    degradations.extend(each(volume_trouble));
    degradations.extend(each(raft_reserve_in_use));
    degradations.extend(each(shortage));
    degradations.extend(each(outside_raft));
    degradations.extend(no_leader(reports));
    degradations.extend(each(without_quorum));
    degradations.extend(super::ref_limit::degraded(reports));
    degradations.extend(reports.view.degraded_promises());
    if let Some(moving) = degradations.iter_mut().find(|entry| entry.key == MOVING) {
        moving.until = until_moved(reports);
    }
    degradations.extend(former_voters(reports));
    degradations.extend(replaced_owners(reports));
    degradations.extend(too_few_zones(reports));
    degradations.extend(each(missing_blobs));
    degradations.extend(OwnerCapacities::of(reports).unequal_volumes());
    degradations.extend(super::build_reserve::degraded(reports));
    degradations.extend(super::build_reserve::waiting_refs(reports));
    degradations.extend(damaged_refs(reports));
    degradations.extend(reports.hidden_pins.degraded());
    degradations.extend(super::rule_faults::degraded(reports));
    degradations.extend(each(marks_missing));
    degradations.extend(each(bucket_unreadable));
    degradations.extend(each(certificate_expired));
    degradations.extend(acme_trouble(reports));
    degradations.extend(untrusted_nodes(reports));
    degradations.extend(clocks::wrong_clocks(reports));
    degradations
}

/// Reports a node that has created this cluster at the address of another cluster's member.
fn claimed(reports: &MemberReports, id: NodeId) -> Option<Degraded> {
    let other: ClusterId = reports.report(id)?.claimed_by.parse().ok()?;
    let name = reports.name(id);
    let what = format!(
        "the nodes of another cluster, {other}, call {name} as their member: it may have lost its \
         volume, and created this cluster by mistake"
    );
    let until = format!("{name} rejoins them, or they remove it or stop");
    Some(Degraded::new(format!("claimed:{id}"), "P9", what, until))
}

/// Reports that this node cannot reach a leader. On a node that has just started, this says little
/// about the cluster.
fn no_leader(reports: &MemberReports) -> Option<Degraded> {
    if reports.leader().is_some() {
        return None;
    }
    let me = reports.view.me();
    let is_outside = reports
        .report(me)
        .is_some_and(|own| !own.raft_trouble.is_empty());
    let (what, until) = match reports.roles.leader {
        Some(leader) => (
            format!(
                "this node cannot reach the leader, {}: its pushes wait",
                reports.name(leader)
            ),
            "the leader responds or another is elected",
        ),
        None if is_outside => (
            "this node knows no leader, because it does not participate in Raft".into(),
            "it participates again; other nodes may have a leader",
        ),
        None if reports.is_starting(me) => (
            "this node has just started, and knows no leader yet: its pushes wait".into(),
            "it hears from the leader",
        ),
        None => (
            "no leader is known: pushes wait".into(),
            "a majority of voters responds; if it is permanently lost, see `weir recover --help`",
        ),
    };
    Some(Degraded::new("leader", "P3, P4", what, until))
}

/// Reports a node whose state no quorum has confirmed for a minute.
fn without_quorum(reports: &MemberReports, id: NodeId) -> Option<Degraded> {
    let report = reports.report(id)?;
    let name = reports.name(id);
    let (kind, what) = if report.serves_alone {
        (
            "alone",
            "serves without a quorum, and may serve what has been withdrawn",
        )
    } else if report.is_cut_off && !reports.is_starting(id) {
        (
            "cut-off",
            "gives clients only misses, because it has had no quorum for a minute or since its start",
        )
    } else {
        return None;
    };
    let until = format!("{name} has a quorum again");
    Some(Degraded::new(
        format!("{kind}:{id}"),
        "P8",
        format!("{name} {what}"),
        until,
    ))
}

/// Reports a node that responds, but does not participate in Raft or knows no leader.
fn outside_raft(reports: &MemberReports, id: NodeId) -> Option<Degraded> {
    let report = reports.report(id)?;
    let name = reports.name(id);
    let (what, until) = if !report.raft_trouble.is_empty() {
        let why = &report.raft_trouble;
        let what = format!("{name} accepts no pushes of refs: {why}");
        (what, format!("{name} participates in Raft again"))
    } else if report.leaderless && reports.leader().is_some() && !reports.is_starting(id) {
        let what = format!("{name} knows no leader: pushes through it wait");
        (what, format!("{name} hears from the leader"))
    } else {
        return None;
    };
    Some(Degraded::new(format!("raft:{id}"), "P3, P4", what, until))
}

/// Reports pinned or archived refs that have lost a blob, or may have.
fn damaged_refs(reports: &MemberReports) -> Option<Degraded> {
    let damaged = &reports.view.state().retention.damaged;
    let Some(first) = damaged.refs.keys().next() else {
        let what = "pinned refs have not been checked since a volume was lost";
        let until = "a retention pass has reached every node";
        return damaged
            .is_unchecked
            .then(|| Degraded::new("unchecked", "P7", what, until));
    };
    let uri = printable(&first.uri);
    let what = match (damaged.refs.len(), damaged.has_more) {
        (1, false) => format!("{uri} is damaged: it is pinned or archived, and has lost a blob"),
        (count, has_more) => format!(
            "{}{count} pinned or archived refs are damaged, such as {uri}: they have lost blobs",
            if has_more { "more than " } else { "" }
        ),
    };
    let until = format!(
        "the blobs return from a node, the bucket or a push; `weir ref verify --pinned` lists \
         them; to let a rebuild that differs replace a ref, run `weir ref unpin --name '*' '{}'`",
        uri.replace('\'', r"'\''")
    );
    Some(Degraded::new("damaged", "P7", what, until))
}

/// Reports a node that evicts nothing, because it cannot determine which blobs are retained.
fn marks_missing(reports: &MemberReports, id: NodeId) -> Option<Degraded> {
    let why = &reports.report(id)?.marks_trouble;
    let name = reports.name(id);
    let what = format!(
        "{name} evicts nothing, because it cannot determine which blobs are retained: {why}"
    );
    let until = "the nodes that are down respond, or are removed";
    (!why.is_empty()).then(|| Degraded::new(format!("marks:{id}"), "P7", what, until))
}

/// Reports a node that cannot use the archive. On that node, archived refs are misses once their
/// blobs are evicted, or backups could not be written if it became the leader.
fn bucket_unreadable(reports: &MemberReports, id: NodeId) -> Option<Degraded> {
    reports.view.state().archive.as_ref()?;
    let why = &reports.report(id)?.archive_trouble;
    let name = reports.name(id);
    let what = format!("{name} cannot use the archive: {}", printable(why));
    let until = "it has working credentials and reaches the bucket";
    (!why.is_empty()).then(|| Degraded::new(format!("bucket:{id}"), "P7", what, until))
}

/// Reports an expired certificate in a served chain or in `tls.client_ca`.
fn certificate_expired(reports: &MemberReports, id: NodeId) -> Option<Degraded> {
    let mut ends = expiries(reports.report(id)?.certificate?);
    let now = clocks::median_reported_time(reports);
    let (usage, _) = ends.find(|(_, end)| *end <= now)?;
    let what = expiry_text(&reports.name(id), usage, 0);
    Some(Degraded::new(
        format!("certificate:{id}"),
        "P13",
        what,
        "it is renewed",
    ))
}

/// Reports the nodes that have no valid certificate for one of their ACME domains.
fn untrusted_nodes(reports: &MemberReports) -> Option<Degraded> {
    let domain = reports
        .responding()
        .find_map(|(_, report)| report.untrusted_domains.first())?;
    let nodes = reports
        .responding()
        .filter(|(_, report)| report.untrusted_domains.contains(domain));
    let nodes = names_text(nodes.map(|(id, _)| reports.name(id)).collect());
    let what = format!("clients of {domain} cannot verify {nodes}");
    Some(Degraded::new(
        "untrusted",
        "P13",
        what,
        "these nodes have a certificate for the name",
    ))
}

/// Reports a certificate from an ACME CA that is missing or not renewed. Nodes that share a
/// certificate report the same problem, so only the first is used.
fn acme_trouble(reports: &MemberReports) -> Option<Degraded> {
    let reports = reports.by_node.values().flatten();
    let mut troubles = reports.filter_map(|report| report.acme_trouble.as_ref());
    let what = troubles.find(|trouble| !trouble.is_empty())?;
    Some(Degraded::new(
        "acme",
        "P13",
        what,
        "the CA issues a certificate",
    ))
}

/// Describes the progress of the move to the current epoch, as the condition that ends the
/// degradation.
fn until_moved(reports: &MemberReports) -> String {
    let left = reports.pending_transfer();
    let names = reports.owners_not_done();
    let mut until = "blobs have moved".to_owned();
    if left.bytes > 0 {
        until += &format!(": {} left", bytes_text(left.bytes));
    }
    if let Some(seconds) = left.seconds() {
        until += &format!(", about {}", duration_text(seconds));
    }
    if !names.is_empty() {
        until += &format!(" (not done: {})", names.join(", "));
    }
    until
}

/// Reports reduced redundancy because a member that owns blobs does not respond.
fn node_down(reports: &MemberReports, id: NodeId) -> Option<Degraded> {
    let why = reports.by_node.get(&id)?.as_ref().err()?;
    let member = reports.members().get(&id)?;
    let owns_in = |placement: &weir_metadata::placement::Placement| placement.contains(id);
    let needed = reports.view.placements().iter().any(|p| owns_in(p));
    // A member that has never owned blobs, such as one before its first start, does not reduce
    // redundancy.
    if !needed && member.status == MemberStatus::Joining {
        return None;
    }
    let name = &member.name;
    let what = format!("{name} is down ({why}){}", copies_lost(reports, id));
    let until = format!("{name} responds or is removed");
    Some(Degraded::new(format!("down:{id}"), "P2", what, until))
}

/// Reports a voter that is no longer a member. The cluster tolerates fewer failures until another
/// node votes in its place.
fn former_voters(reports: &MemberReports) -> Option<Degraded> {
    let mut voters = reports.roles.voters.iter();
    let former = voters.find(|id| !reports.members().contains_key(id))?;
    let what = format!("node {former} was removed and still counts as a voter");
    let until = "another node votes in its place";
    Some(Degraded::new("voters", "P2, P3", what, until))
}

/// Reports owners that are no longer members. The next epoch replaces them.
fn replaced_owners(reports: &MemberReports) -> Vec<Degraded> {
    let Some(current) = reports.view.current() else {
        return Vec::new();
    };
    let gone = current
        .nodes()
        .filter(|id| !reports.members().contains_key(id));
    gone.map(|id| {
        let what = format!("node {id} was replaced{}", copies_lost(reports, id));
        let until = "the node in its place has caught up";
        Degraded::new(format!("gone:{id}"), "P2", what, until)
    })
    .collect()
}

/// Reports that new blobs are stored in fewer zones than configured, because no node in the other
/// zones accepts them.
fn too_few_zones(reports: &MemberReports) -> Option<Degraded> {
    let current = reports.view.current()?;
    let zones = |nodes: &mut dyn Iterator<Item = NodeId>| -> BTreeSet<usize> {
        nodes.filter_map(|id| current.zone(id)).collect()
    };
    let taking = zones(&mut current.nodes().filter(|id| reports.takes_blobs(*id)));
    let wanted = reports.view.write_quorum().min(current.zones().len());
    if taking.is_empty() || taking.len() >= wanted {
        return None;
    }
    let all = (0..).zip(current.zones());
    let away: Vec<_> = all
        .filter(|(number, _)| !taking.contains(number))
        .map(|(_, name)| &**name)
        .collect();
    let away = away.join(", ");
    let what = format!(
        "new blobs are in {} instead of {wanted} zones: no node in {away} accepts them",
        taking.len()
    );
    let until = format!("a node in {away} accepts blobs, and repair has copied them there");
    Some(Degraded::new("crowded", "P1, P2, P6", what, until))
}

/// Reports a volume that rejects uploads, hangs or is out of use.
fn volume_trouble(reports: &MemberReports, id: NodeId) -> Option<Degraded> {
    let report = reports.report(id)?;
    let name = reports.name(id);
    let key = format!("volume:{id}");
    let why = &report.volume.why;
    match report.volume.state() {
        VolumeState::Ok | VolumeState::Unknown => None,
        VolumeState::Refusing => {
            let mut what = format!("{name} rejects uploads: {why}");
            if report.unkept_pushes > 0 {
                what += &format!(
                    " ({} pushes were acknowledged but dropped)",
                    report.unkept_pushes
                );
            }
            // The store knows the cause, and names the remedy in `why`.
            Some(Degraded::new(key, "P1", what, "it has free space again"))
        }
        VolumeState::Stalled => {
            let lost = copies_lost(reports, id);
            let what = format!("the volume of {name} is stalled: {why}{lost}");
            let until = "its disk responds again";
            Some(Degraded::new(key, "P1, P2", what, until))
        }
        VolumeState::Fenced => {
            let lost = copies_lost(reports, id);
            let what = format!("the volume of {name} is not in use: {why}{lost}");
            let until = format!("{name} is restarted on a healthy volume, or is removed");
            Some(Degraded::new(key, "P1, P2", what, until))
        }
    }
}

/// Reports a full disk that has used up part of the space reserved for Raft. Raft keeps working
/// until the reserve is exhausted.
fn raft_reserve_in_use(reports: &MemberReports, id: NodeId) -> Option<Degraded> {
    let missing = reports.report(id)?.volume.raft_lacking_bytes;
    let name = reports.name(id);
    let what = format!(
        "the disk of {name} is full: {} of the space reserved for raft are in use or missing",
        bytes_text(missing)
    );
    let until = format!("the disk that holds the data of {name} has free space");
    (missing > 0).then(|| Degraded::new(format!("reserve:{id}"), "P3", what, until))
}

/// Reports a node that has been rejecting or delaying work because it is short of a resource.
fn shortage(reports: &MemberReports, id: NodeId) -> Option<Degraded> {
    let missing = &reports.report(id)?.shortage;
    let name = reports.name(id);
    let what = format!("{name} has been short of {missing} for over a minute");
    let until = "more is available, or the load drops";
    (!missing.is_empty()).then(|| Degraded::new(format!("shortage:{id}"), "P11", what, until))
}

/// Reports blobs that a node owns and has not fetched yet.
fn missing_blobs(reports: &MemberReports, id: NodeId) -> Option<Degraded> {
    let Report { repair, volume, .. } = reports.report(id)?;
    if repair.lacking_blobs == 0 {
        return None;
    }
    let name = reports.name(id);
    let blobs = repair.lacking_blobs;
    let bytes = repair.lacking_bytes;
    let what = format!(
        "{name} is missing {} that it owns",
        count_text(blobs, "blob")
    );
    let first = match volume.state() {
        VolumeState::Ok | VolumeState::Unknown => "",
        VolumeState::Refusing => "it has free space and ",
        VolumeState::Fenced | VolumeState::Stalled => "its volume works and ",
    };
    let mut until = format!("{first}it has fetched them: {} left", bytes_text(bytes));
    if let Some(seconds) = bytes.checked_div(repair.bytes_per_second) {
        let rate = bytes_text(repair.bytes_per_second);
        until += &format!(", about {} at {rate}/s", duration_text(seconds));
    }
    if !repair.trouble.is_empty() {
        until += &format!(" (trouble: {})", repair.trouble);
    }
    Some(Degraded::new(format!("lacking:{id}"), "P2", what, until))
}

/// Describes the share of blobs that have lost their copy on a node, as a suffix for a sentence.
fn copies_lost(reports: &MemberReports, id: NodeId) -> String {
    let current = reports.view.current();
    match current.map_or(0, |current| current.slots_of(id)) {
        0 => String::new(),
        slots if OwnerCapacities::of(reports).has_sole_copies(id) => format!(
            "; {} have one copy fewer, and older ones that only it had space for cannot be read",
            share_text(slots as u64)
        ),
        slots => format!("; {} have one copy fewer", share_text(slots as u64)),
    }
}
