//! Messages of `weir dev`: the start banner and the status line.

use std::{fmt::Write, path::Path};

use weir_admin::status::ClusterStatus;
use weir_api::client_config::{
    buildstream_config,
    client::{Auth, Role},
};

use super::Layout;

/// Returns the start banner, which lists the nodes and a client configuration to paste.
pub(super) fn text(dir: &Path, layout: &Layout, status: &ClusterStatus) -> String {
    let mut out = format!(
        "\n{} nodes are running; their files are in {}\n\n{}",
        layout.nodes.len(),
        dir.display(),
        status.nodes_text()
    );
    let first = &layout.nodes[0];
    let _ = write!(
        out,
        "\nBuildStream: paste this into ~/.config/buildstream.conf (any node's URL will \
         do)\n\n{}\nOther tools: weir client-config bazel --node {admin}\nStatus: weir status \
         --node {admin}\nDashboard: {admin}\nArtifacts and builds: {client}/ui/\n\
         Stop with Ctrl-C.\n",
        buildstream_config(&first.client_url(), false, Role::Push, Auth::None),
        client = first.client_url(),
        admin = first.admin_url()
    );
    out
}

/// Returns the state of the cluster in one line, which changes only when a node or the leader does.
pub(super) fn line(status: &ClusterStatus) -> String {
    let (up, down): (Vec<_>, Vec<_>) = status.nodes.iter().partition(|node| node.is_up());
    let mut out = format!("{} of {} nodes up", up.len(), status.nodes.len());
    if !down.is_empty() {
        let names: Vec<_> = down.iter().map(|node| node.name.as_str()).collect();
        let _ = write!(out, " (down: {})", names.join(", "));
    }
    match &status.leader {
        Some(leader) => _ = write!(out, ", {leader} leads"),
        None => out.push_str(", no leader: pushes wait"),
    }
    out
}
