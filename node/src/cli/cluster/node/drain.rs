//! `weir node drain`: moves a node's blobs to the others.

use std::time::{Duration, Instant};

use anyhow::bail;
use clap::Args;
use weir_monitor::status::{ClusterStatus, NodeStatus};
use weir_proto::cluster::DrainRequest;

use crate::cli::{
    NodeArgs, Output, duration, say,
    shared::{
        errors::explain,
        pace::Pace,
        runner::Exit,
        terminal::{ProgressLine, note},
    },
};

/// Interval of status polls.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Move all blobs of a node to other nodes, so that it can be removed
///
/// The node keeps serving clients while its blobs move to their new owners. With
/// --wait, the command shows progress and exits with 0 once every blob is confirmed
/// elsewhere; then remove the node with `weir node remove`. The drain continues if
/// the command is interrupted: run it again to see the progress. --cancel stops the
/// drain.
///
/// Examples:
///   weir node drain cache-2 --wait
///   weir node drain cache-2 --wait --timeout 6h && weir node remove cache-2
///   weir node drain cache-2 --cancel
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(super) struct Drain {
    #[command(flatten)]
    node: NodeArgs,
    /// The node, by name or id
    #[arg(value_name = "NODE")]
    member: String,
    /// Wait until every blob of the node is confirmed elsewhere
    #[arg(long, conflicts_with = "cancel")]
    wait: bool,
    /// Timeout of --wait, e.g. 30m. The command then exits with 1, and the drain continues
    #[arg(long, value_name = "DURATION", value_parser = duration, requires = "wait")]
    timeout: Option<Duration>,
    /// Cancel the drain: the node owns its share of the blobs again
    #[arg(long)]
    cancel: bool,
    #[command(flatten)]
    output: Output,
}

/// Number of consecutive polls without a drain after which the drain counts as cancelled. Until
/// then, the responding node may just be behind, for example after a restart.
const NOT_DRAINING_POLLS: u32 = 10;

/// Progress of a drain.
#[derive(Debug, PartialEq, Eq)]
enum DrainState {
    /// Every blob of the node is confirmed elsewhere, or the node was removed.
    Done(String),
    /// Blobs are still being moved.
    Moving { bytes_left: u64, what: String },
    /// The node is not draining, as far as the responding node knows.
    NotDraining,
}

impl Drain {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let mut admin = self.node.admin().await?;
        let request = DrainRequest {
            node: self.member.clone(),
            cancel: self.cancel,
        };
        let response = admin.drain(request).await?;
        let message = response.into_inner().message;
        if !self.wait {
            self.output.confirm(&message);
            return Ok(());
        }
        if !self.output.json {
            say(message);
        }
        let began = Instant::now();
        let mut line = ProgressLine::default();
        let mut pace = Pace::default();
        // After the first response the node is tracked by id, because another node may take its
        // name.
        let mut member = self.member.clone();
        let mut not_draining = 0;
        loop {
            // The responding node may be restarted during the wait.
            let text = match self.node.status().await {
                Err(error) => format!("{}; trying again", explain(&error)),
                Ok(status) => {
                    if let Some(node) = status.node(&member) {
                        member.clone_from(&node.id);
                    }
                    match drain_state(&status, &member, &self.member) {
                        DrainState::Done(text) => {
                            line.end();
                            self.output.confirm(&text);
                            return Ok(());
                        }
                        DrainState::NotDraining if not_draining == NOT_DRAINING_POLLS => {
                            line.end();
                            bail!("the drain of {} was cancelled", self.member);
                        }
                        DrainState::NotDraining => {
                            not_draining += 1;
                            format!("{}: not draining yet", self.member)
                        }
                        DrainState::Moving { bytes_left, what } => {
                            not_draining = 0;
                            pace.record(began.elapsed(), bytes_left);
                            format!("{}: {}{what}", self.member, pace.bytes_left_text())
                        }
                    }
                }
            };
            line.show(&text);
            if self.timeout.is_some_and(|limit| began.elapsed() >= limit) {
                line.end();
                note("timed out; the drain continues, and the same command shows its progress");
                bail!(Exit::FAILURE);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Reads the progress of a drain from the status document.
fn drain_state(status: &ClusterStatus, member: &str, name: &str) -> DrainState {
    let Some(node) = status.node(member) else {
        return DrainState::Done(format!("{name} is no longer a member"));
    };
    if node.status != "draining" {
        return DrainState::NotDraining;
    }
    if node.holds_no_sole_copy() {
        return DrainState::Done(format!(
            "every blob of {name} is confirmed elsewhere; remove it: weir node remove {name}"
        ));
    }
    DrainState::Moving {
        bytes_left: node.repair.surplus_bytes.max(status.bytes_left),
        what: waits_for(status, node),
    }
}

/// Describes what a drain is waiting for, apart from the transfer of bytes.
fn waits_for(status: &ClusterStatus, node: &NodeStatus) -> String {
    if !node.is_up() {
        return format!("; it does not respond: {}", node.why);
    }
    let waiting = status.epochs.first().map(|current| &current.waiting);
    match waiting {
        Some(waiting) if !node.epochs.is_empty() && !waiting.is_empty() => {
            format!(
                "; waiting for {} to fetch all blobs that they own",
                waiting.join(", ")
            )
        }
        _ if !node.repair.trouble.is_empty() => format!("; trouble: {}", node.repair.trouble),
        _ if node.repair.surplus_blobs == 0 => {
            "; it is comparing its blobs with the other nodes".into()
        }
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use weir_monitor::status::{EpochStatus, RepairStatus};

    use super::*;

    fn status(node: NodeStatus) -> ClusterStatus {
        ClusterStatus {
            nodes: vec![node],
            epochs: vec![EpochStatus {
                epoch: 4,
                owners: 3,
                waiting: vec!["n1".into(), "n3".into()],
            }],
            ..ClusterStatus::default()
        }
    }

    fn draining() -> NodeStatus {
        NodeStatus {
            name: "n2".into(),
            id: "2".into(),
            state: "draining".into(),
            status: "draining".into(),
            ..NodeStatus::default()
        }
    }

    fn state_of(node: NodeStatus) -> DrainState {
        drain_state(&status(node), "2", "n2")
    }

    #[test]
    fn a_drain_has_ended_only_when_nothing_can_be_lost() {
        let settled = RepairStatus {
            settled: true,
            ..RepairStatus::default()
        };
        let done = NodeStatus {
            repair: settled.clone(),
            ..draining()
        };
        assert!(
            matches!(state_of(done.clone()), DrainState::Done(text) if text.contains("remove n2"))
        );
        for (unfinished, says) in [
            (draining(), "it is comparing"),
            (
                NodeStatus {
                    epochs: vec![3],
                    ..done.clone()
                },
                "waiting for n1, n3",
            ),
            (
                NodeStatus {
                    repair: RepairStatus {
                        surplus_blobs: 1,
                        trouble: "n3 is silent".into(),
                        ..settled
                    },
                    ..done.clone()
                },
                "n3 is silent",
            ),
            (
                NodeStatus {
                    state: "down".into(),
                    why: "refused".into(),
                    ..done.clone()
                },
                "does not respond: refused",
            ),
        ] {
            match state_of(unfinished) {
                DrainState::Moving { what, .. } => assert!(what.contains(says), "{what}"),
                other => panic!("{says}: {other:?}"),
            }
        }
        let not_draining = NodeStatus {
            status: "active".into(),
            ..done
        };
        assert_eq!(state_of(not_draining), DrainState::NotDraining);
        let gone = drain_state(&ClusterStatus::default(), "2", "n2");
        assert!(matches!(gone, DrainState::Done(_)));
    }
}
