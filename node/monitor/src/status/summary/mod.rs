//! The text of `weir status`: the diagnosis first, then the whole cluster in a few lines.

use std::collections::{BTreeMap, BTreeSet};

use weir_auth::access::ISSUER_KEYS_TASK;
use weir_core::types::{printable::printable, units::display::names_text};

use super::{
    ArchiveStatus, ClusterStatus, NodeStatus, ZoneLoss, bytes_text, certificates, count_text,
    duration_text, forecast_text, share_text,
    text::{costs, losses_text},
    used_text,
};

/// Maximum width of a line that lists several nodes.
const COLUMNS: usize = 120;

/// Health of a cluster in one word.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Health {
    Healthy,
    /// A guarantee is degraded, or the archive has a problem.
    Degraded,
    /// Some blobs cannot be read, or nothing can be pushed.
    Unavailable,
}

impl Health {
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Degraded => "degraded",
            Self::Unavailable => "unavailable",
        }
    }
}

impl ClusterStatus {
    /// Formats the status as text. A healthy cluster of three nodes takes five lines; savings, the
    /// archive, each upstream and each warning add one line each. Any other cluster begins with its
    /// diagnosis.
    #[must_use]
    pub fn to_text(&self) -> String {
        let state = self.state_text();
        let facts = self.facts();
        // The copies and the nodes that are safe to stop follow from the causes.
        let (first, later) = match self.health() {
            Health::Healthy => (&facts[..], &[][..]),
            _ => facts.split_at(1),
        };
        let mut lines = vec![format!("weir  {state} · {}", first.join(" · "))];
        for (label, texts) in self.diagnosis().parts() {
            let labels =
                std::iter::once(format!("{label}:")).chain(std::iter::repeat(String::new()));
            lines.extend(
                labels
                    .zip(texts)
                    .map(|(label, text)| format!("{label:8}{text}")),
            );
        }
        lines.extend((!later.is_empty()).then(|| later.join(" · ")));
        lines.extend(self.warnings().iter().map(|warning| format!("- {warning}")));
        lines.push(self.use_text());
        lines.extend(self.data.line());
        lines.extend(self.archive.iter().map(ArchiveStatus::line));
        let upstreams = self.upstreams.iter();
        lines.extend(upstreams.map(|status| format!("upstream {} {}", status.name, status.url)));
        lines.extend(self.node_lines());
        lines.extend(self.anonymous.iter().map(|status| status.text.clone()));
        lines.push(self.versions_text());
        if !self.waiting_for_finalize.is_empty() {
            let protections = self.waiting_for_finalize.join("; ");
            lines.push(format!("waiting for `weir finalize`: {protections}"));
        }
        lines.extend(self.degraded_guarantees_text());
        lines.join("\n") + "\n"
    }

    /// Returns short summaries of the members, the copies, and the nodes that are safe to stop.
    pub fn facts(&self) -> Vec<String> {
        let zones: BTreeSet<_> = self.nodes.iter().map(|node| &node.zone).collect();
        let nodes = count_text(self.nodes.len(), "node");
        let mut members = format!("{nodes} in {}", count_text(zones.len(), "zone"));
        let down = self.nodes.iter().filter(|node| !node.is_up()).count();
        if down > 0 {
            members += &format!(", {down} down");
        }
        let mut parts = vec![members];
        parts.push(self.copies_text());
        parts.push(format!("safe to stop: {}", self.safe_text()));
        parts
    }

    #[must_use]
    pub fn health(&self) -> Health {
        if self.copies.none > 0 || self.stores_nothing() {
            Health::Unavailable
        } else if !self.weaker.is_empty() || !self.archive_troubles().is_empty() {
            Health::Degraded
        } else {
            Health::Healthy
        }
    }

    fn copies_text(&self) -> String {
        let wanted = count_text(self.width(), "copy");
        let is_settled = |node: &NodeStatus| node.repair.settled;
        match self.copies {
            copies if self.unreadable_slots() > 0 => {
                format!("{} cannot be read now", share_text(copies.none))
            }
            copies if copies.none > 0 => {
                format!("{} are only on failed volumes", share_text(copies.none))
            }
            copies if copies.one > 0 => format!("{} have one copy", share_text(copies.one)),
            copies if copies.few + copies.quorum > 0 => {
                let share = share_text(copies.few + copies.quorum);
                format!("{share} have fewer than {wanted}")
            }
            _ if self.bytes_left > 0 => format!("{} to copy", bytes_text(self.bytes_left)),
            _ if self.nodes.iter().any(|node| node.short_of_room) => {
                format!("older blobs have fewer than {wanted}")
            }
            _ if !self.nodes.iter().all(is_settled) => "copies are being compared".into(),
            // Full stores of one size evict the same blobs, but not at the same moment.
            _ if self.sum(|node| node.repair.declined_blobs) > 0 => {
                format!("every blob has {wanted}, except those being evicted")
            }
            _ => format!("every blob has {wanted}"),
        }
    }

    fn safe_text(&self) -> String {
        let names = |names: &[String]| match names {
            [] => "no node".into(),
            all if all.len() == self.nodes.len() => "any one node".into(),
            [one] => one.clone(),
            some => format!("any one of {}", some.join(", ")),
        };
        match (&self.safe_to_stop[..], &self.safe_except_results[..]) {
            ([], some @ [_, ..]) => {
                let some = names(some);
                format!("{some}, except for action results and key-value entries")
            }
            (safe, _) => names(safe),
        }
    }

    /// Returns the lines about what degrades no guarantee: each incident, and each zone or node
    /// whose loss would have an impact.
    pub fn warnings(&self) -> Vec<String> {
        let mut lines = Vec::new();
        let expiries = self.nodes.iter().flat_map(certificates::expiry_lines);
        let is_new = |text: &String| !self.weaker.iter().any(|line| line.starts_with(text));
        lines.extend(expiries.filter(is_new));
        lines.extend(certificates::differing_domains(&self.nodes));
        lines.extend(self.nodes.iter().flat_map(incidents));
        lines.extend(self.notices());
        lines.extend(super::retention::limit_warning(&self.nodes));
        lines.extend(self.expiring_tokens.iter().map(super::ExpiringToken::text));
        lines.extend(self.ca_text());
        lines.extend(self.purge_text());
        lines.extend(self.issuer_keys_text());
        // With a single node, the impact of losing it is obvious.
        if self.nodes.len() > 1 {
            let is_costly = |zone: &&ZoneLoss| !costs(&zone.loss).is_empty();
            let zones: Vec<_> = self.zones.iter().filter(is_costly).cloned().collect();
            let losses = losses_text(&zones, &self.singles);
            lines.extend(losses);
        }
        lines
    }

    /// Returns one line for each notice, with the nodes that report it.
    fn notices(&self) -> impl Iterator<Item = String> {
        let mut nodes: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for node in &self.nodes {
            for notice in &node.notices {
                nodes.entry(notice).or_default().push(node.name.clone());
            }
        }
        let line = |(notice, names)| format!("on {}, {}", names_text(names), printable(notice));
        nodes.into_iter().map(line)
    }

    pub(super) fn archive_troubles(&self) -> Vec<String> {
        let archive = self.archive.as_ref();
        archive.map(ArchiveStatus::troubles).unwrap_or_default()
    }

    fn purge_text(&self) -> Option<String> {
        let nodes = names_text(self.purge_pending_on.clone());
        (!self.purge_pending_on.is_empty())
            .then(|| format!("purged blobs are not erased yet on {nodes}: weir blob purges"))
    }

    /// Returns a line if fetching the keys of OIDC issuers is failing. Each node fetches them
    /// itself, and this document has the tasks of only one node.
    fn issuer_keys_text(&self) -> Option<String> {
        let mut tasks = self.tasks.iter();
        let task = tasks.find(|task| task.name == ISSUER_KEYS_TASK && task.failing)?;
        let node = &self.seen_by;
        let error = task.last_error.as_ref()?;
        Some(format!(
            "{node} still accepts an issuer's last known keys: {error}"
        ))
    }

    /// Returns a line about the remaining steps of a cluster CA rotation, if there are any.
    fn ca_text(&self) -> Option<String> {
        match self.ca_rotation.as_deref() {
            Some("clients") => Some(
                "the switch of client ports to the new cluster CA is unfinished; unless the \
                 command still runs: weir cluster-ca switch FILE"
                    .into(),
            ),
            Some(phase) => Some(format!(
                "a rotation of the cluster CA is unfinished (phase {phase}), and the old CA may \
                 still be trusted; unless the command still runs: weir cluster-ca rotate"
            )),
            None => self.former_client_ca.then(|| {
                "a former cluster CA still signs the certificates for clients; to move them to \
                 the new one: weir cluster-ca switch --help"
                    .into()
            }),
        }
    }

    fn use_text(&self) -> String {
        let used = self.sum(|node| node.usage.used_bytes);
        let mut text = format!(
            "used {}",
            used_text(used, self.sum(|node| node.capacity_bytes))
        );
        let idle = self.least(|node| node.usage.evicted_idle_seconds);
        let full_in = self.least(|node| node.usage.full_in_seconds);
        match (idle, full_in) {
            (Some(idle), _) => {
                text += &format!(" · last evicted had been idle {}", duration_text(idle));
            }
            (None, Some(seconds @ 1..)) => {
                text += &format!(" · full in {}", forecast_text(seconds));
            }
            _ => {}
        }
        if let Some(percent) = self.last_hour.hit_percent() {
            text += &format!(" · hit rate 1h {percent:.0} %");
        }
        text
    }

    /// Formats the nodes, with as many on each line as fit.
    fn node_lines(&self) -> Vec<String> {
        let cells: Vec<_> = self.nodes.iter().map(node_text).collect();
        let width = |cell: &String| cell.chars().count();
        let widest = cells.iter().map(width).max().unwrap_or_default() + 3;
        let lines = cells.chunks((COLUMNS / widest).max(1)).map(|cells| {
            let line: String = cells.iter().map(|cell| format!("{cell:widest$}")).collect();
            line.trim_end().to_owned()
        });
        lines.collect()
    }

    pub fn versions_text(&self) -> String {
        let mut versions: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for node in self.nodes.iter().filter(|node| node.is_up()) {
            versions.entry(&node.version).or_default().push(&node.name);
        }
        if let [version] = Vec::from_iter(versions.keys())[..] {
            let supported = self.nodes.iter().map(|node| node.newest_version).min();
            let everywhere = format!("version {version} everywhere");
            if supported <= Some(self.cluster_version) {
                return everywhere;
            }
            let when = match (&self.finalizes_at, &self.upgrade_held_by[..]) {
                (Some(time), _) => format!("at {time}, or"),
                (None, []) => "by itself, or".into(),
                (None, names) => format!(
                    "(held by upgrade.hold on {}) only",
                    names_text(names.to_vec())
                ),
            };
            return format!(
                "{everywhere} · the upgrade is finalized {when} with `weir finalize`; no node can be rolled back after that"
            );
        }
        let each = versions
            .iter()
            .map(|(version, names)| format!("{version} on {}", names.join(", ")));
        format!("versions: {}", each.collect::<Vec<_>>().join("; "))
    }
}

/// Returns lines about the incidents that a node has recovered from since it started. They do not
/// degrade any guarantee.
fn incidents(node: &NodeStatus) -> Vec<String> {
    let name = &node.name;
    let mut lines = Vec::new();
    if node.state_reloads > 0 {
        let times = count_text(node.state_reloads, "time");
        lines.push(format!(
            "{name} has reloaded its state from the leader {times} since its start; its log says why"
        ));
    }
    if node.dropped_log_lines > 0 {
        let dropped = count_text(node.dropped_log_lines, "log line");
        lines.push(format!(
            "{name} has dropped {dropped} since its start, because its standard error was not read"
        ));
    }
    lines
}

/// Formats the name, zone, state, uptime and disk usage of a node.
fn node_text(node: &NodeStatus) -> String {
    let mut text = format!("{}  zone {}", node.name, node.zone);
    if node.state != "active" {
        text += &format!("  {}", node.state);
    }
    if node.up_seconds > 0 {
        let unit = [86_400, 3_600, 60, 1]
            .into_iter()
            .find(|unit| node.up_seconds >= *unit);
        let up = node.up_seconds - node.up_seconds % unit.unwrap_or(1);
        text += &format!("  up {}", duration_text(up));
    }
    if node.is_up() {
        let used = used_text(node.usage.used_bytes, node.capacity_bytes);
        text += &format!("  {used}");
    }
    text
}

#[cfg(test)]
mod tests;
