//! The lines of the status about certificates.

use std::collections::BTreeMap;

use weir_core::{report::CertificateReport, types::units::display::names_text};

use super::{NodeStatus, duration_text};

/// The status warns of a certificate this many seconds before it expires.
const EXPIRY_NOTICE: u64 = 30 * 86_400;

/// The uses of certificates, as the metric and the status document name them.
pub(super) const SERVED: &str = "client";
const FILE: &str = "file";
const CLIENT_CA: &str = "client_ca";

/// Returns each use for which a node has certificates, with the earliest expiry among them.
pub(crate) fn expiries(report: CertificateReport) -> impl Iterator<Item = (&'static str, u64)> {
    let all = [
        (SERVED, Some(report.expires_at)),
        (FILE, report.file_expires_at),
        (CLIENT_CA, report.client_ca_expires_at),
    ];
    all.into_iter()
        .filter_map(|(usage, end)| Some((usage, end?)))
}

/// Returns the status line for a certificate that expires in this many seconds.
pub(crate) fn expiry_text(node: &str, usage: &str, seconds: u64) -> String {
    let (subject, consequence) = match usage {
        CLIENT_CA => ("a CA in tls.client_ca", "replace or remove it"),
        FILE => ("tls.certificate", "replace or remove it"),
        _ => ("the certificate", "clients reject it"),
    };
    match seconds {
        0 => format!("{subject} of {node} has expired: {consequence}"),
        _ => format!("{subject} of {node} expires in {}", duration_text(seconds)),
    }
}

/// Returns the status lines for the certificates of a node that expire soon or have expired.
pub(super) fn expiry_lines(node: &NodeStatus) -> Vec<String> {
    let mut uses = node.certificate_seconds_by_use.clone();
    uses.retain(|usage, seconds| {
        // An ACME certificate may be short-lived, and a failed renewal has a line of its own.
        let renews_itself = usage == SERVED && node.acme_trouble.is_some();
        *seconds == 0 || (*seconds < EXPIRY_NOTICE && !renews_itself)
    });
    uses.iter()
        .map(|(usage, seconds)| expiry_text(&node.name, usage, *seconds))
        .collect()
}

/// Returns a status line that lists the nodes for each set of `acme.domains`, or `None` if all
/// nodes have the same set.
pub(super) fn differing_domains(nodes: &[NodeStatus]) -> Option<String> {
    let mut groups: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for node in nodes.iter().filter(|node| node.is_up()) {
        let domains = match (&node.acme_trouble, &node.acme_domains[..]) {
            (None, _) => "none".into(),
            (Some(_), domains) => domains.join(", "),
        };
        groups.entry(domains).or_default().push(node.name.clone());
    }
    let text = |(domains, nodes)| format!("{domains} on {}", names_text(nodes));
    let groups = Vec::from_iter(groups.into_iter().map(text));
    (groups.len() > 1).then(|| format!("acme.domains differs: {}", groups.join("; ")))
}
