//! Text formatting for the status: the node table, the impact of losses, sizes, durations and
//! tables.

use std::fmt::Write;

pub use weir_core::types::units::display::{bytes_text, duration_text, time_text, used_text};
use weir_core::{
    report::VolumeReport,
    types::{ids::SLOTS, printable::printable},
};
use weir_metadata::placement::failure_impact::FailureImpact;

use super::{ClusterStatus, NodeLoss, NodeStatus, RepairStatus, ZoneLoss};

impl ClusterStatus {
    /// Formats the nodes as a table.
    #[must_use]
    pub fn nodes_text(&self) -> String {
        let rows = self.nodes.iter().map(|node| {
            [
                node.name.clone(),
                node.zone.clone(),
                node.state.clone(),
                node.role.clone(),
                node.blobs.to_string(),
                bytes_text(node.bytes),
                bytes_text(node.capacity_bytes),
                if node.is_up() {
                    node.volume.name().into()
                } else {
                    "-".into()
                },
                filling_text(&node.usage),
                repair_text(node),
                node.client.clone(),
            ]
        });
        let head = [
            "NODE", "ZONE", "STATE", "ROLE", "BLOBS", "BYTES", "CAPACITY", "VOLUME", "FILLS",
            "REPAIR", "CLIENTS",
        ];
        table(head.map(str::to_owned), rows.collect())
    }
}

/// Describes how a store is filling: the time until it is full, or the eviction rate and how long
/// the evicted blobs had been idle.
fn filling_text(usage: &VolumeReport) -> String {
    let idle = || match usage.evicted_idle_seconds {
        Some(idle) => format!(", idle {}", duration_text(idle)),
        None => String::new(),
    };
    match (usage.evicted_bytes_hour, usage.full_in_seconds) {
        (0, None) => "-".into(),
        (0, Some(0)) => "full".into(),
        (0, Some(seconds)) => format!("full in {}", forecast_text(seconds)),
        (evicted, _) => format!("evicts {}/h{}", bytes_text(evicted), idle()),
    }
}

/// Describes the state of repair on a node, for the node table.
fn repair_text(node: &NodeStatus) -> String {
    let RepairStatus {
        lacking_bytes,
        lacking_blobs,
        surplus_bytes,
        surplus_blobs,
        settled,
        ..
    } = node.repair;
    match (node.is_up(), lacking_blobs, surplus_blobs) {
        (false, ..) => "-".into(),
        (_, 0, 0) if node.short_of_room => "short of space".into(),
        (_, 0, 0) if settled => "settled".into(),
        (_, 0, 0) => "comparing".into(),
        (_, 0, _) => format!("sending {}", bytes_text(surplus_bytes)),
        _ => format!("missing {}", bytes_text(lacking_bytes)),
    }
}

/// Describes the impact of losing each zone or node, with one line for all that have the same
/// impact. A node is listed only if its loss has an impact and it is not alone in its zone.
pub(super) fn losses_text(zones: &[ZoneLoss], singles: &[NodeLoss]) -> Vec<String> {
    let mut lines = grouped("zone", zones.iter().map(|zone| (&*zone.zone, &zone.loss)));
    let costly = |single: &&NodeLoss| {
        let alone = |zone: &ZoneLoss| zone.zone == single.zone && zone.loss.nodes == 1;
        !zones.iter().any(alone) && !costs(&single.loss).is_empty()
    };
    let singles = singles.iter().filter(costly);
    lines.extend(grouped(
        "node",
        singles.map(|single| (&*single.node, &single.loss)),
    ));
    lines
}

fn grouped<'a>(
    kind: &str,
    losses: impl Iterator<Item = (&'a str, &'a FailureImpact)>,
) -> Vec<String> {
    let mut costs_of: Vec<(Vec<String>, Vec<&str>)> = Vec::new();
    for (name, loss) in losses {
        let costs = costs(loss);
        match costs_of.iter_mut().find(|(known, _)| *known == costs) {
            Some((_, names)) => names.push(name),
            None => costs_of.push((costs, vec![name])),
        }
    }
    let line = |(costs, names): &(Vec<String>, Vec<&str>)| {
        let which = match &names[..] {
            [name] => format!("{kind} {name}"),
            _ => format!("one of the {kind}s {}", names.join(", ")),
        };
        match &costs[..] {
            [] => format!("losing {which} stops nothing and loses no blob"),
            costs => format!("losing {which} {}", costs.join(", ")),
        }
    };
    costs_of.iter().map(line).collect()
}

pub(super) fn costs(loss: &FailureImpact) -> Vec<String> {
    let mut costs = Vec::new();
    if loss.slots_lost > 0 {
        costs.push(format!("loses {}", share_text(loss.slots_lost)));
    }
    if loss.newest_lost {
        costs.push("may lose blobs that were just uploaded (write_quorum is 1)".into());
    }
    if loss.uploads_stop {
        costs.push("stops uploads (too few nodes are left for write_quorum)".into());
    }
    if loss.majority_lost {
        costs.push("stops pushes of refs (no majority of voters is left)".into());
    }
    costs.extend(record_cost(loss));
    if loss.slots_single > 0 {
        let share = share_text(loss.slots_single);
        costs.push(format!("leaves {share} with a single copy"));
    }
    if loss.fewer_zones && !loss.uploads_stop {
        costs.push("leaves new blobs in fewer zones until it is back".into());
    }
    costs
}

/// Describes the impact on action results and key-value entries, if there is one.
fn record_cost(loss: &FailureImpact) -> Option<String> {
    let share = |slots| share_of(slots, "action results and key-value entries");
    match (loss.slots_without_lookups, loss.slots_without_updates) {
        (_, 0) => None,
        (0, updates) => Some(format!("stops writes of {}", share(updates))),
        (lookups, updates) if lookups == updates => {
            Some(format!("stops lookups and writes of {}", share(lookups)))
        }
        (lookups, updates) => Some(format!(
            "stops lookups of {}, stops writes of {}",
            share(lookups),
            share(updates)
        )),
    }
}

/// Formats a number of slots as a share of all blobs.
#[must_use]
pub fn share_text(slots: u64) -> String {
    share_of(slots, "blobs")
}

fn share_of(slots: u64, things: &str) -> String {
    match slots * 100 / SLOTS as u64 {
        100 => format!("all {things}"),
        0 => format!("less than 1 % of the {things}"),
        percent => format!("{percent} % of the {things}"),
    }
}

/// Formats a forecast. It is based on the rate of one hour, so any time beyond a year is shown as
/// "over a year".
#[must_use]
pub fn forecast_text(seconds: u64) -> String {
    if seconds > 365 * 86_400 {
        "over a year".into()
    } else {
        duration_text(seconds)
    }
}

/// Formats a table with aligned columns.
#[must_use]
pub fn table<const N: usize>(head: [String; N], rows: Vec<[String; N]>) -> String {
    let escaped = |row: [String; N]| row.map(|cell| printable(&cell).into_owned());
    let rows: Vec<_> = rows.into_iter().map(escaped).collect();
    let mut widths = head.each_ref().map(String::len);
    for row in &rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.chars().count());
        }
    }
    let mut out = String::new();
    for row in std::iter::once(&head).chain(&rows) {
        let mut line = String::new();
        for (width, cell) in widths.iter().zip(row) {
            let _ = write!(line, "{cell:<width$}  ");
        }
        out.push_str(line.trim_end());
        out.push('\n');
    }
    out
}

#[cfg(test)]
mod tests {
    use weir_core::types::units::{parse_bytes, parse_seconds};

    use super::*;

    proptest::proptest! {
        #![proptest_config(proptest::test_runner::Config {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            ..Default::default()
        })]

        /// Formatted values parse back to the original, up to the digits and units that were
        /// rounded away.
        #[test]
        fn rounded_values_are_read_back(number: u64, shift in 1..64u32, seconds: u32) {
            let bytes = number >> shift;
            let read = parse_bytes(&bytes_text(bytes)).unwrap();
            assert!(read.abs_diff(bytes) <= bytes / 19, "{bytes}: {read}");
            let seconds = seconds >> (shift % 32);
            let text = duration_text(seconds.into());
            let read = parse_seconds(&text).unwrap();
            assert!(read <= seconds && duration_text(read.into()) == text, "{text}");
        }
    }

    #[test]
    fn a_cell_cannot_leave_its_column() {
        let rows = vec![["größe".into(), "a\nb\x1b".into()]];
        let text = table(["A".into(), "B".into()], rows);
        assert_eq!(text, "A      B\ngröße  a\\u000ab\\u001b\n");
    }

    #[test]
    fn bytes_and_durations_read_well() {
        for (bytes, text) in [
            (0, "0 B"),
            (1023, "1023 B"),
            (1536, "1.5 KiB"),
            (5 << 30, "5.0 GiB"),
        ] {
            assert_eq!(bytes_text(bytes), text);
        }
        assert_eq!(used_text(512 << 30, 2 << 40), "0.5 of 2.0 TiB");
        assert_eq!(used_text(11 << 20, 2 << 30), "11.0 MiB of 2.0 GiB");
        for (seconds, text) in [
            (0, "0s"),
            (59, "59s"),
            (60, "1m"),
            (185, "3m"),
            (7_500, "2h 5m"),
            (90_000, "1d 1h"),
        ] {
            assert_eq!(duration_text(seconds), text);
        }
        assert_eq!(forecast_text(365 * 86_400), "365d");
        assert_eq!(forecast_text(18_024 * 86_400), "over a year");
    }

    #[test]
    fn losses_that_cost_the_same_share_a_line() {
        let zone = |name: &str, loss| ZoneLoss {
            zone: name.into(),
            loss,
        };
        let single = |name: &str, zone: &str, loss| NodeLoss {
            node: name.into(),
            zone: zone.into(),
            loss,
        };
        let half = SLOTS as u64 / 2;
        let fewer = FailureImpact {
            nodes: 1,
            fewer_zones: true,
            ..FailureImpact::default()
        };
        let most = FailureImpact {
            nodes: 2,
            slots_lost: half,
            slots_single: half,
            majority_lost: true,
            uploads_stop: true,
            fewer_zones: true,
            ..FailureImpact::default()
        };
        let weak = FailureImpact {
            slots_single: 9,
            ..FailureImpact::default()
        };
        let zones = [
            zone("a", FailureImpact::default()),
            zone("b", FailureImpact::default()),
            zone("c", most),
            zone("d", fewer.clone()),
        ];
        // n3 is the only node in zone d.
        let singles = [
            single("n1", "c", weak.clone()),
            single("n2", "c", weak),
            single("n3", "d", fewer),
            single("n4", "a", FailureImpact::default()),
        ];
        assert_eq!(
            losses_text(&zones, &singles),
            [
                "losing one of the zones a, b stops nothing and loses no blob",
                "losing zone c loses 50 % of the blobs, \
                 stops uploads (too few nodes are left for write_quorum), \
                 stops pushes of refs (no majority of voters is left), \
                 leaves 50 % of the blobs with a single copy",
                "losing zone d leaves new blobs in fewer zones until it is back",
                "losing one of the nodes n1, n2 leaves less than 1 % of the blobs with a single copy",
            ]
        );
    }

    #[test]
    fn the_table_lines_up() {
        let node = NodeStatus {
            name: "n1".into(),
            zone: "a".into(),
            state: "active".into(),
            role: "leader".into(),
            blobs: 3,
            bytes: 2048,
            capacity_bytes: 1 << 30,
            usage: VolumeReport {
                evicted_bytes_hour: 1 << 20,
                evicted_idle_seconds: Some(90_000),
                ..VolumeReport::default()
            },
            client: "127.0.0.1:1".into(),
            ..NodeStatus::default()
        };
        let status = ClusterStatus {
            nodes: vec![node],
            ..ClusterStatus::default()
        };
        let table = status.nodes_text();
        for part in [
            "NODE  ZONE  STATE   ROLE    BLOBS  BYTES",
            "ok      evicts 1.0 MiB/h, idle 1d 1h  comparing",
        ] {
            assert!(table.contains(part), "{part} in {table}");
        }
    }
}
