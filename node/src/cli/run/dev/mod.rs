//! `weir dev`: a development cluster of real processes on this machine.
//!
//! The parent only starts, watches and stops its children; each child is an
//! ordinary `weir serve` on a directory and a configuration of its own, so that
//! what works here works on machines as well.

mod banner;
mod layout;
mod processes;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, bail};
use clap::Args;
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};
use weir_auth::tls::ClusterCa;
use weir_core::{
    NodeId,
    disk::{RealDisk, replace_file},
    entropy,
    types::printable::shell_word,
};
use weir_daemon::data_dir::Founding;
use weir_metadata::Settings;
use weir_monitor::status::ClusterStatus;

use self::{
    layout::{DevNode, Layout},
    processes::NodeProcesses,
};
use crate::cli::{
    founding::{
        self,
        join::{self, JoinWait},
    },
    say,
    shared::settings,
};

/// Timeout for all nodes to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval of status polls.
const POLL_INTERVAL: Duration = Duration::from_millis(1_000);

/// Run a development cluster on this machine
///
/// Starts each node as a separate process, prints a BuildStream configuration, and
/// stays in the foreground until Ctrl-C or SIGTERM stops all nodes. A node that dies
/// is reported, not restarted; start it again with `weir serve --config
/// DIR/NAME/weir.toml`. The cluster has no access rules, so it serves you and root
/// without a token, and nobody else.
///
/// Examples:
///   weir dev
///   weir dev --nodes 5 --zones a,b,c --dir /srv/weir --capacity 100GiB
///   weir dev --nodes 1 --base-port 0 --set log.filter=debug
#[derive(Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Dev {
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=50))]
    nodes: u16,

    /// Zones, assigned to the nodes in turn
    #[arg(long, value_delimiter = ',', default_value = "a,b,c")]
    zones: Vec<String>,

    /// Directory for configuration, data and logs. Reuse it to restart the same cluster
    #[arg(long, value_name = "DIR", default_value = "weir-dev")]
    dir: PathBuf,

    /// First port; each node uses three (client, peer, admin). 0 chooses free ports. An
    /// existing cluster keeps its ports
    #[arg(long, value_name = "PORT", default_value_t = 8980)]
    base_port: u16,

    /// Copies of each blob; for a new cluster only
    #[arg(long, value_name = "R")]
    replicas: Option<u32>,

    /// Bytes that each node may use for blobs, e.g. 100GiB
    #[arg(long, value_name = "BYTES", value_parser = weir_core::types::units::parse_bytes, default_value = "20GiB")]
    capacity: u64,

    /// Override a key of every node's weir.toml or, for a new cluster, a cluster
    /// setting: replicas, write_quorum, lease, refs.reads, refs.patience (may be
    /// repeated)
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    overrides: Vec<String>,
}

/// The content of `DIR/dev.json`: addresses, directories and process ids. It is written once every
/// node serves.
#[derive(Serialize)]
struct DevFile {
    nodes: Vec<DevFileNode>,
}

#[derive(Serialize)]
struct DevFileNode {
    name: String,
    zone: String,
    pid: u32,
    client: String,
    admin: String,
    dir: PathBuf,
}

impl Dev {
    /// Needs a runtime with one thread, because each child stops when the thread that started it
    /// exits.
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let mut processes = NodeProcesses::default();
        let outcome = tokio::select! {
            outcome = self.start_and_watch(&mut processes) => outcome,
            _ = interrupt.recv() => Ok(()),
            _ = terminate.recv() => Ok(()),
        };
        say("stopping");
        let stopped = processes.stop().await;
        outcome?;
        stopped
    }

    async fn start_and_watch(&self, processes: &mut NodeProcesses) -> anyhow::Result<()> {
        let (settings, overrides) = self.split_overrides()?;
        std::fs::create_dir_all(&self.dir)
            .with_context(|| format!("cannot create {}", self.dir.display()))?;
        let dir = self.dir.canonicalize()?;
        // The path is written to TOML and JSON files, which can hold only UTF-8.
        if dir.to_str().is_none() {
            bail!("{} is not UTF-8; choose another --dir", dir.display());
        }
        let dev_file = dir.join("dev.json");
        let _ = std::fs::remove_file(&dev_file);
        let layout = Layout::plan(&dir, self, &overrides)?;
        self.start(&layout, settings, processes).await?;
        wait_until_ready(&layout, processes).await?;
        write_dev_file(&dir, &layout, processes)?;
        say(banner::text(&dir, &layout));
        watch(&layout, processes).await
    }

    /// Separates cluster settings from keys of weir.toml.
    fn split_overrides(&self) -> anyhow::Result<(Settings, Vec<String>)> {
        let mut settings = Settings::default();
        let mut overrides = Vec::new();
        if let Some(replicas) = self.replicas {
            settings::apply_setting(&mut settings, &format!("replicas={replicas}"))?;
            settings.write_quorum = settings.write_quorum.min(replicas);
        }
        settings.initial_nodes = self.nodes.into();
        for text in &self.overrides {
            let name = text.split('=').next().unwrap_or_default();
            if Settings::NAMES.contains(&name) {
                settings::apply_setting(&mut settings, text)?;
            } else {
                overrides.push(text.clone());
            }
        }
        Ok((settings, overrides))
    }

    /// Starts every node; new ones join the cluster first.
    async fn start(
        &self,
        layout: &Layout,
        settings: Settings,
        processes: &mut NodeProcesses,
    ) -> anyhow::Result<()> {
        let first = &layout.nodes[0];
        if !first.exists() {
            let founding = Founding {
                settings,
                ..Founding::default()
            };
            let ca = ClusterCa::create()?;
            let node = NodeId::mint(&mut entropy::rng());
            founding::init(&first.config, founding, node, &ca)?;
        }
        for node in layout.nodes.iter().filter(|node| node.exists()) {
            processes.start(node)?;
        }
        let mut has_leader = false;
        for node in &layout.nodes {
            if !node.exists() {
                if !has_leader {
                    wait_for_leader(first, processes).await?;
                    has_leader = true;
                }
                let new = NodeId::mint(&mut entropy::rng());
                let invitation = join::invite(&first.admin()).await?;
                join::join(&node.config, &invitation, new, JoinWait::Short)
                    .await
                    .with_context(|| format!("{} cannot join", node.name()))?;
                processes.start(node)?;
            }
        }
        Ok(())
    }
}

/// Waits until a node knows a leader.
async fn wait_for_leader(node: &DevNode, processes: &mut NodeProcesses) -> anyhow::Result<()> {
    let what = format!("{} has no leader yet", node.name());
    wait(processes, &what, async || {
        let status = node.admin().status().await.ok()?;
        status.leader.map(drop)
    })
    .await
}

/// Waits until every node serves and owns blobs.
async fn wait_until_ready(layout: &Layout, processes: &mut NodeProcesses) -> anyhow::Result<()> {
    let what = "some nodes are still not ready";
    for node in &layout.nodes {
        wait(processes, what, async || {
            let status = node.admin().status().await.ok()?;
            let all_active = status.nodes.len() >= layout.nodes.len()
                && status.nodes.iter().all(|node| node.state == "active");
            (status.leader.is_some() && all_active && status.under_replicated == 0).then_some(())
        })
        .await?;
    }
    Ok(())
}

/// Polls until the query returns a value. Fails if a node process exits or the timeout passes.
async fn wait<T>(
    processes: &mut NodeProcesses,
    what: &str,
    probe: impl AsyncFn() -> Option<T>,
) -> anyhow::Result<T> {
    let end = Instant::now() + READY_TIMEOUT;
    loop {
        if let Some(response) = probe().await {
            return Ok(response);
        }
        if let Some((name, how)) = processes.any_ended()? {
            bail!(
                "{name} exited {how}; its log: {}",
                processes.log(&name).display()
            );
        }
        if Instant::now() > end {
            let limit = READY_TIMEOUT.as_secs();
            bail!("{what} after {limit} s; the logs are in DIR/NAME/weir.log");
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn write_dev_file(dir: &Path, layout: &Layout, processes: &NodeProcesses) -> anyhow::Result<()> {
    let nodes = layout
        .nodes
        .iter()
        .map(|node| {
            Ok(DevFileNode {
                name: node.name().to_owned(),
                zone: node.config.node.zone.clone(),
                pid: processes
                    .pid(node.name())
                    .context("every node was started")?,
                client: node.client_url(),
                admin: node.admin_url(),
                dir: node.dir.clone(),
            })
        })
        .collect::<anyhow::Result<_>>()?;
    let text = serde_json::to_vec_pretty(&DevFile { nodes })?;
    replace_file(&RealDisk::new(dir), Path::new("dev.json"), &text)?;
    Ok(())
}

/// Prints changes as they happen: processes that exit, nodes that go down or come up, and new
/// leaders.
async fn watch(layout: &Layout, processes: &mut NodeProcesses) -> anyhow::Result<()> {
    let mut seen = String::new();
    loop {
        while let Some((name, how)) = processes.take_ended()? {
            say(format_args!(
                "{name} exited {how}; start it again with: weir serve --config {}",
                shell_word(&layout.dir.join(&name).join("weir.toml").to_string_lossy())
            ));
            if processes.is_empty() {
                bail!("no node is left");
            }
        }
        if let Some(status) = any_status(layout).await {
            let line = banner::line(&status);
            if line != seen {
                say(&line);
                seen = line;
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the status from the first node that knows a leader, or else from any node that responds.
async fn any_status(layout: &Layout) -> Option<ClusterStatus> {
    let mut leaderless = None;
    for node in &layout.nodes {
        if let Ok(status) = node.admin().status().await {
            if status.leader.is_some() {
                return Some(status);
            }
            leaderless = Some(status);
        }
    }
    leaderless
}

/// A map by node name.
type ByName<T> = BTreeMap<String, T>;
