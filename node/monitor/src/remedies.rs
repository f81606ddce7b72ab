//! What an operator can do about each kind of degradation.

use weir_core::report::VolumeState;
use weir_metadata::placement::degraded::{Degraded, MOVING};

use crate::member_reports::MemberReports;

/// Returns an instruction that ends a degradation. It is empty if the degradation ends together
/// with another one, which has an instruction.
pub(super) fn remedy(reports: &MemberReports, entry: &Degraded) -> String {
    let (kind, node) = entry.key.split_once(':').unwrap_or((&entry.key, ""));
    let id = reports.members().keys().find(|id| id.to_string() == node);
    let name = id.map_or_else(|| node.to_owned(), |id| reports.name(*id));
    let volume = id.and_then(|id| Some(reports.report(*id)?.volume.state()));
    let until = &entry.until;
    match (kind, volume) {
        // Without a leader, no node can be replaced or removed.
        ("down", _) if reports.leader().is_none() => {
            format!("start {name}, or repair the network to it")
        }
        ("down", _) => format!(
            "start {name}, or repair the network to it; if it is gone for good, replace or remove it"
        ),
        ("link", _) => {
            format!("open the peer port of {name} to all nodes, and check its advertise.peer")
        }
        ("volume", Some(VolumeState::Refusing)) => {
            format!("make space on {name}, in one of the ways that the cause names")
        }
        ("volume", Some(VolumeState::Stalled)) => format!(
            "thaw the file system of {name}, or reattach its disk; if neither helps, replace it"
        ),
        ("volume", _) => format!("restart {name} on a healthy volume, or replace or remove it"),
        ("reserve", _) => format!("remove other files from the disk of {name}, or enlarge it"),
        ("shortage", _) => format!("raise that limit on {name}, or reduce its load"),
        ("raft", _) => format!("stop no other voter until {until}; its log has the details"),
        ("cut-off", _) => format!(
            "to let {name} serve without a quorum, run on its machine: \
             weir settings set refs.reads=available --local"
        ),
        ("marks", _) => "start the nodes that are down, or remove them".into(),
        ("bucket", _) => format!("check the credentials of {name}, and its route to the bucket"),
        ("certificate", _) => format!("renew the certificate of {name}"),
        ("acme" | "untrusted", _) => "check acme.domains, their DNS records and the CA's access \
                                      to the nodes; Weir retries by itself"
            .into(),
        ("clock", _) => format!("synchronize the clock of {name}"),
        ("clocks", _) => "synchronize the clocks of the nodes".into(),
        ("claimed", _) => {
            format!("erase {name} and join it to the other cluster, or stop that cluster's nodes")
        }
        ("lacking", _) => format!("let {name} catch up, which lasts until {until}"),
        (super::rule_faults::KEY, _) => reports.rule_faults.clone().unwrap_or_default(),
        ("crowded", _) => String::new(),
        (
            MOVING | "alone" | "begin" | "gone" | "leader" | "outside" | "unchecked" | "voters",
            _,
        ) => {
            format!("wait until {until}")
        }
        _ => format!("make sure that {until}"),
    }
}
