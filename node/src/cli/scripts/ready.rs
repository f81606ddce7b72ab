//! `weir ready`: checks whether a node can serve reads, for health checks and scripts.

use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use clap::{Args, builder::NonEmptyStringValueParser};
use http::{Method, StatusCode};
use tokio::time::sleep;
use weir_monitor::status::ClusterStatus;

use crate::cli::{
    NodeArgs, duration, say,
    shared::{connection::request_page, errors::explain, terminal::ProgressLine},
};

const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The pause between two checks of `--safe-to-stop`, each of which queries all members.
const STATUS_PAUSE: Duration = Duration::from_secs(1);

/// How long a node must remain safe to stop. The status still counts a node that is shutting down
/// as available, for up to seven seconds by default, and it reports a broken link just as late.
const CONFIRMATION_TIME: Duration = Duration::from_secs(8);

/// Check whether a node can serve reads, or is safe to stop
///
/// Exits with 0 if it can, and otherwise with 1 and the reason: for container health
/// checks and for scripts that start a node. Needs no permissions.
///
/// Examples:
///   weir ready
///   weir ready --wait 60s
///   weir ready --quorum
///   weir ready --safe-to-stop cache-2 --wait 10m
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Ready {
    #[command(flatten)]
    node: NodeArgs,
    /// How long to wait for the node to become ready
    #[arg(long, visible_alias = "timeout", value_name = "TIME", value_parser = duration, default_value = "0s")]
    wait: Duration,
    /// Also require contact with a quorum, without which the node accepts no pushes
    #[arg(long)]
    quorum: bool,
    /// Like --quorum, but also require that the node has fetched the blobs that it got when it joined
    #[arg(long)]
    filled: bool,
    /// Also require the certificate for acme.domains. From another machine, this needs the `pull`
    /// permission
    #[arg(long)]
    certificate: bool,
    /// Also require that builds continue if this node stops; by default the node that responds.
    /// That must hold for 8 seconds. Fails at once if the cluster has no node to spare. From
    /// another machine, this needs the `pull` permission
    #[arg(long, value_name = "NODE", value_parser = NonEmptyStringValueParser::new())]
    safe_to_stop: Option<Option<String>>,
}

/// An error that ends the command at once, because waiting would not help.
#[derive(Debug, thiserror::Error)]
enum Permanent {
    /// A node reads `acme.domains` only when it starts.
    #[error("not ready: this node has no acme.domains; set that key, or leave out --certificate")]
    AcmeDisabled,
    #[error(
        "{name} is not safe to stop: {reason}. Waiting does not change that, so stop it when builds \
         can do without the cache"
    )]
    Indispensable { name: String, reason: String },
}

impl Ready {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        let mut member = self.safe_to_stop.clone();
        let (pause, confirmation_time) = match member {
            Some(_) => (STATUS_PAUSE, CONFIRMATION_TIME),
            None => (RETRY_PAUSE, Duration::ZERO),
        };
        let began = Instant::now();
        let mut progress = ProgressLine::default();
        let mut passing_since = None;
        loop {
            let checked_at = Instant::now();
            match self.check(member.as_mut()).await {
                Ok(verdict) => {
                    let since = *passing_since.get_or_insert_with(Instant::now);
                    if checked_at.saturating_duration_since(since) >= confirmation_time {
                        progress.end();
                        verdict.into_iter().for_each(say);
                        return Ok(());
                    }
                }
                Err(error) if error.is::<Permanent>() => return Err(error),
                Err(error) if began.elapsed() >= self.wait => return Err(error),
                Err(error) => {
                    passing_since = None;
                    if member.is_some() {
                        progress.show(&format!("waiting: {}", explain(&error)));
                    }
                }
            }
            sleep(pause).await;
        }
    }

    /// Runs all requested checks once. `member` is the value of `--safe-to-stop`; if that option is
    /// given, returns the sentence which says that the node is safe to stop.
    async fn check(&self, member: Option<&mut Option<String>>) -> anyhow::Result<Option<String>> {
        self.check_ready().await?;
        let Some(member) = member else {
            return Ok(None);
        };
        let status = self.node.status().await?;
        // Another node may respond next time, but the check stays about the first.
        let member = member.get_or_insert_with(|| status.seen_by.clone());
        check_safe(&status, member).map(Some)
    }

    async fn check_ready(&self) -> anyhow::Result<()> {
        let path = match (self.filled, self.quorum) {
            (true, _) => "/readyz/filled",
            (false, true) => "/readyz/quorum",
            (false, false) => "/readyz",
        };
        check_page(&self.node, path).await?;
        if self.certificate {
            let status = self.node.status().await?;
            let own = status.node(&status.seen_by).filter(|own| own.is_up());
            let own = own.context("not ready: the status has no report from this node yet")?;
            let trouble = own.acme_trouble.as_ref().ok_or(Permanent::AcmeDisabled)?;
            ensure!(trouble.is_empty(), "not ready: {trouble}");
        }
        Ok(())
    }
}

/// Returns the sentence to print if the status lists a member as safe to stop.
fn check_safe(status: &ClusterStatus, member: &str) -> anyhow::Result<String> {
    let Some(node) = status.node(member) else {
        bail!("no member is named {member:?}; see `weir node list`");
    };
    let name = node.name.clone();
    if status.safe_to_stop.contains(&name) {
        return Ok(format!("{name} is safe to stop"));
    }
    if status.safe_except_results.contains(&name) {
        return Ok(format!(
            "{name} is safe to stop, except for action results and key-value entries: with these \
             settings, some of them need it. See `weir plan`"
        ));
    }
    if let Some(reason) = needs_every_node(status) {
        bail!(Permanent::Indispensable { name, reason });
    }
    let reason = match status.weaker.join("; ") {
        problems if problems.is_empty() => {
            "the other nodes do not have a quorum and a confirmed copy of all its blobs".into()
        }
        problems => problems,
    };
    bail!("{name} is not safe to stop: {reason}")
}

/// Returns the reason why a cluster of this size and these settings needs all its nodes, however
/// healthy they are.
fn needs_every_node(status: &ClusterStatus) -> Option<String> {
    let nodes = status.nodes.len();
    let write_quorum = status.write_quorum.min(status.replicas);
    match nodes {
        1 => Some("it is the only node".into()),
        _ if status.replicas == 1 => Some("replicas is 1, so no other node has its blobs".into()),
        _ => (nodes <= write_quorum as usize)
            .then(|| format!("write_quorum is {write_quorum}, so uploads need all {nodes} nodes")),
    }
}

/// Requests the readiness page that load balancers use, and fails unless the node is ready.
async fn check_page(node: &NodeArgs, path: &str) -> anyhow::Result<()> {
    let node = NodeArgs {
        credentials: node.credentials.without_token(),
        ..node.clone()
    };
    let (status, text) = request_page(&node.connect().await?, Method::GET, path).await?;
    match status {
        StatusCode::OK => Ok(()),
        StatusCode::SERVICE_UNAVAILABLE => bail!("not ready: {}", text.trim()),
        _ if path != "/readyz" => bail!(
            "{} has no {path}; is it the admin address of an upgraded node?",
            node.node
        ),
        _ => bail!("{} is not the admin address of a node", node.node),
    }
}
