//! `weir scrub`: shows the progress of the verification of stored blobs, or starts it.

use std::time::{Duration, Instant};

use anyhow::bail;
use clap::Args;
use weir_core::types::units::display::bytes_text;
use weir_monitor::status::{ClusterStatus, NodeStatus, table};
use weir_proto::cluster::ScrubNodesRequest;

use crate::cli::{
    NodeArgs, Output, duration,
    shared::{
        errors::explain,
        runner::Exit,
        terminal::{ProgressLine, json_help, note},
    },
};

/// Interval of status polls.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Show the progress of the background verification of stored blobs, or start it now
///
/// Every node verifies all its copies in the background, once per `scrub.every` (see
/// `weir settings`). Damaged copies are quarantined and fetched again from other
/// nodes. With --now, a node also compares its blobs with those of other nodes, and
/// fetches the missing ones.
///
/// Examples:
///   weir scrub
///   weir scrub cache-2 --now
///   weir scrub --now --wait
#[derive(Args)]
#[command(verbatim_doc_comment, mut_args = json_help("Print one JSON document"))]
pub(crate) struct Scrub {
    #[command(flatten)]
    node: NodeArgs,
    /// The node, by name or id; all nodes by default
    #[arg(value_name = "NODE")]
    member: Option<String>,
    /// Start verifying now
    #[arg(long)]
    now: bool,
    /// Wait until every copy is verified
    #[arg(long, requires = "now")]
    wait: bool,
    /// Timeout of --wait, e.g. 30m. The command then exits with 1
    #[arg(long, value_name = "DURATION", value_parser = duration, requires = "wait")]
    timeout: Option<Duration>,
    #[command(flatten)]
    output: Output,
}

impl Scrub {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        let before = self.node.status().await?;
        self.chosen(&before)?;
        let mut after = before.clone();
        if self.now {
            let request = ScrubNodesRequest {
                node: self.member.clone().unwrap_or_default(),
            };
            let mut admin = self.node.admin().await?;
            let response = admin.scrub(request).await?;
            note(&response.into_inner().message);
            if self.wait {
                after = self.wait(&before).await?;
            } else if self.output.json {
                after = self.node.status().await?;
            } else {
                return Ok(());
            }
        }
        let nodes = self.chosen(&after)?;
        self.output.report_indented(text(&nodes), &document(&nodes));
        Ok(())
    }

    /// Returns the selected nodes. Fails if the named node is not a member.
    fn chosen<'a>(&self, status: &'a ClusterStatus) -> anyhow::Result<Vec<&'a NodeStatus>> {
        let Some(member) = &self.member else {
            return Ok(status.nodes.iter().collect());
        };
        match status.node(member) {
            Some(node) => Ok(vec![node]),
            None => bail!("no member is named {member:?}; see `weir node list`"),
        }
    }

    /// Waits until each node that was up in `before` has finished a pass, and returns the status.
    /// Fails if `--timeout` passes first.
    async fn wait(&self, before: &ClusterStatus) -> anyhow::Result<ClusterStatus> {
        let began = Instant::now();
        let mut line = ProgressLine::default();
        loop {
            let text = match self.node.status().await {
                Err(error) => format!("{}; trying again", explain(&error)),
                Ok(status) => {
                    let nodes = self.chosen(&status)?;
                    let busy: Vec<_> = nodes
                        .iter()
                        .filter(|node| !has_passed(before, node))
                        .map(|node| {
                            let bytes = bytes_text(node.scrub.verified_bytes);
                            format!("{} {bytes} of {}", node.name, bytes_text(node.bytes))
                        })
                        .collect();
                    if busy.is_empty() {
                        line.end();
                        return Ok(status);
                    }
                    format!("verified: {}", busy.join(", "))
                }
            };
            line.show(&text);
            if self.timeout.is_some_and(|limit| began.elapsed() >= limit) {
                line.end();
                note("timed out; the nodes continue verifying");
                bail!(Exit::FAILURE);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns `true` if a node has finished a pass since `before`, or was down then.
fn has_passed(before: &ClusterStatus, now: &NodeStatus) -> bool {
    match before.node(&now.id) {
        Some(then) if then.is_up() => now.scrub.passes > then.scrub.passes,
        _ => true,
    }
}

fn text(nodes: &[&NodeStatus]) -> String {
    let rows = nodes.iter().map(|node| {
        let scrub = &node.scrub;
        let state = match (node.is_up(), scrub.running) {
            (false, _) => "down",
            (true, true) => "running",
            (true, false) => "idle",
        };
        [
            node.name.clone(),
            state.into(),
            scrub.verified_blobs.to_string(),
            bytes_text(scrub.verified_bytes),
            // The scrub counts blobs with their uncompressed size.
            bytes_text(node.uncompressed_bytes.max(node.bytes)),
            scrub.damaged.to_string(),
            scrub.passes.to_string(),
        ]
    });
    let head = [
        "NODE", "SCRUB", "VERIFIED", "BYTES", "OF", "DAMAGED", "PASSES",
    ];
    let table = table(head.map(str::to_owned), rows.collect());
    table.trim_end().to_owned()
}

fn document(nodes: &[&NodeStatus]) -> serde_json::Value {
    nodes
        .iter()
        .map(|node| {
            serde_json::json!({
                "name": node.name, "id": node.id, "up": node.is_up(), "bytes": node.bytes,
                "scrub": node.scrub,
            })
        })
        .collect()
}
