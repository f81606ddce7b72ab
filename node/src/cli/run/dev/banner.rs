//! Messages of `weir dev`: the start banner and the status line.

use std::{fmt::Write, path::Path};

use weir_monitor::status::ClusterStatus;

use super::layout::Layout;

/// Returns the start banner: the nodes, the shortest BuildStream configuration, and the next step.
pub(super) fn text(dir: &Path, layout: &Layout) -> String {
    let urls: Vec<_> = layout.nodes.iter().map(|node| node.client_url()).collect();
    let client = &urls[0];
    let admin = layout.nodes[0].admin_url();
    format!(
        "
Weir is running at {urls}

Its files are in {dir}. Stop it with Ctrl-C.

To use it with BuildStream, put this into ~/.config/buildstream.conf:

artifacts:
  servers:
  - url: {client}
    push: true

Then run `bst build`, and see what it pushed at {client}/ui/
Other tools: weir client-config bazel --push --node {admin}
Dashboard:   {admin}
",
        urls = urls.join(", "),
        dir = dir.display(),
    )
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
