//! Metrics of the whole cluster, as this node sees it.

use prometheus_client::metrics::{family::Family, gauge::Gauge};
use weir_core::{NodeId, types::printable::printable};
use weir_metadata::{
    MemberStatus,
    retention::{Usage, UsageRow},
};
use weir_replication::retention::rules::NO_RULE;

use super::Page;
use crate::{
    clocks, copies, data_sizes, degraded, member_reports::MemberReports, ref_limit,
    status::GUARANTEES,
};

impl Page {
    pub(super) fn cluster(&mut self, me: NodeId, reports: &MemberReports) {
        let leader = reports.leader();
        self.gauge(
            "term",
            "The term of the leader; it grows with every election",
            reports.roles.term,
        );
        self.gauge(
            "epoch",
            "Number of the current assignment of blobs to nodes",
            reports.view.epoch().0,
        );
        self.gauge(
            "epochs_alive",
            "Assignments of blobs to nodes that are in use, which is more than 1 during rebalancing",
            reports.view.placements().len(),
        );
        self.gauge(
            "leader_known",
            "1 if this node knows a leader and can reach it",
            u64::from(leader.is_some()),
        );
        self.gauge(
            "leader",
            "1 if this node is the leader",
            u64::from(leader == Some(me)),
        );
        let now = clocks::median_reported_time(reports);
        let offset = reports
            .report(me)
            .and_then(|own| clocks::offset_seconds(own, now));
        self.gauge(
            "clock_offset_seconds",
            "Time by which the clock of this node is ahead of the median of all nodes",
            offset.unwrap_or(0),
        );
        let copies = copies::by_slot(reports);
        self.gauge(
            "under_replicated_slots",
            "Share of the blobs (of 16384) that may be missing a copy until a node is back or repair has \
             finished",
            copies::under_replicated(reports, &copies),
        );
        self.gauges(
            "slots",
            "Shares of the blobs (of 16384) by copies on nodes that respond: full, quorum (enough for an \
             upload), few, one, none",
            ["copies"],
            [
                (["full"], copies.full),
                (["quorum"], copies.quorum),
                (["few"], copies.few),
                (["one"], copies.one),
                (["none"], copies.none),
            ],
        );
        let state = |(id, status): (NodeId, MemberStatus)| match status {
            _ if !reports.is_up(id) => "down",
            MemberStatus::Joining => "joining",
            MemberStatus::Active => "active",
            MemberStatus::Draining => "draining",
        };
        let members = reports.members().iter();
        let states: Vec<_> = members
            .map(|(id, member)| state((*id, member.status)))
            .collect();
        let count = |wanted| states.iter().filter(|state| **state == wanted).count() as u64;
        self.gauges(
            "members",
            "Members by state: active, down, draining or joining",
            ["state"],
            ["active", "down", "draining", "joining"].map(|state| ([state], count(state))),
        );
        self.gauges(
            "ref_bytes",
            "Size of all refs (used), and the size from which new ones are dropped (limit)",
            ["kind"],
            [
                (["used"], ref_limit::used_bytes(reports)),
                (
                    ["limit"],
                    ref_limit::limit_bytes(reports).min(i64::MAX as u64),
                ),
            ],
        );
        let degraded = degraded::promises(reports);
        let reasons = |number: &str| {
            let is_degraded = |promises: &str| promises.split(", ").any(|known| known == number);
            let reasons = degraded.iter().filter(|entry| is_degraded(entry.promises));
            reasons.count() as u64
        };
        self.gauges(
            "promise_weaker",
            "Reasons for which a guarantee is degraded",
            ["promise", "name"],
            GUARANTEES.map(|(number, name)| ([number, name], reasons(number))),
        );
    }

    /// Registers the cluster's data sizes. They share one metric family, since each further family
    /// would add two lines to a page of limited length.
    pub(super) fn data(&mut self, reports: &MemberReports) {
        let data = data_sizes::of(reports);
        self.gauges(
            "data_bytes",
            "Sizes of all copies in the cluster; logical is stored plus both savings",
            ["kind"],
            [
                (["logical"], data.logical_bytes),
                (["stored"], data.stored_bytes),
                (["compression_saved"], data.compression_saved_bytes),
                (["deduplication_saved"], data.deduplication_saved_bytes),
                (["compression_backlog"], data.compression_backlog_bytes),
                (["retained_stored"], data.retained_stored_bytes),
            ],
        );
    }

    /// Registers the refs and bytes that each retention rule retains. There are at most 64 rules.
    pub(super) fn retention(&mut self, usage: &Usage) {
        type ByRule = Family<Vec<(&'static str, String)>, Gauge>;
        let refs = ByRule::default();
        let bytes = ByRule::default();
        let uncounted = [UsageRow {
            name: NO_RULE.into(),
            ..UsageRow::default()
        }];
        let rows = match &usage.rules[..] {
            [] => &uncounted,
            rows => rows,
        };
        for row in rows {
            for (family, value) in [(&refs, row.refs), (&bytes, row.bytes)] {
                let labels = vec![("rule", printable(&row.name).into_owned())];
                let value = value.try_into().unwrap_or(i64::MAX);
                family.get_or_create(&labels).set(value);
            }
        }
        let help = "Refs that a retention rule keeps, as of the last retention pass";
        self.0.register("retention_refs", help, refs);
        let help = "Logical bytes that a retention rule keeps, each blob once";
        self.0.register("retention_bytes", help, bytes);
    }
}
