//! Runs `weir dev`, and controls the cluster that it starts. All other tests start nodes with a
//! [`Fleet`](crate::harness::fleet::Fleet).

use std::{fs, path::PathBuf, process::Command, time::Duration};

use anyhow::{Context, Result, anyhow, bail, ensure};
use rustix::process::Signal;
use serde::Deserialize;

use crate::{
    Trial,
    harness::{
        process::{Process, kill9, running_with, sweep},
        program,
        wait::until,
    },
};

/// Number of nodes. Each is in its own zone.
const NODES: usize = 3;

/// Timeout for all nodes to serve. It allows for the first election and for crash recovery in an
/// unoptimised build.
const READY_TIMEOUT: Duration = Duration::from_secs(90);

/// Timeout for `weir dev` and its nodes to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(45);

/// One node as `dev.json` describes it.
#[derive(Clone, Debug, Deserialize)]
pub struct DevNode {
    pub name: String,
    pub pid: u32,
    /// The URL for clients.
    pub client: String,
    /// The URL of the admin port.
    pub admin: String,
}

#[derive(Deserialize)]
struct DevFile {
    nodes: Vec<DevNode>,
}

/// `weir dev` with three nodes. Dropping it kills all its processes.
pub struct DevCluster {
    trial: Trial,
    dir: PathBuf,
    dev: Option<Process>,
    nodes: Vec<DevNode>,
}

impl DevCluster {
    /// Starts `weir dev` in the trial's directory, and waits until every node serves.
    pub fn start(trial: &Trial) -> Result<DevCluster> {
        let dir = trial.dir().join("cluster");
        fs::create_dir_all(&dir)?;
        let mut cluster = DevCluster {
            trial: trial.clone(),
            dir,
            dev: None,
            nodes: Vec::new(),
        };
        cluster.start_again()?;
        Ok(cluster)
    }

    /// Runs `weir dev` again on the same directory, after [`stop`](Self::stop) or
    /// [`kill_all`](Self::kill_all).
    pub fn start_again(&mut self) -> Result<()> {
        ensure!(self.dev.is_none(), "weir dev is already running");
        let weir = program::weir(&self.trial)?;
        // A file from an earlier run would make the nodes look ready.
        let ready = self.dir.join("dev.json");
        if ready.exists() {
            fs::remove_file(&ready)?;
        }
        let mut command = Command::new(weir);
        command
            .args(["dev", "--nodes", &NODES.to_string(), "--zones", "a,b,c"])
            .args(["--base-port", "0", "--dir"])
            .arg(&self.dir);
        self.trial.step(format!("starting {NODES} nodes"));
        let log = self.dir.join("dev.log");
        let mut dev = Process::spawn(&self.trial, "weir dev", command, &log)?;
        let what = format!("{} to be written", ready.display());
        let file = until(what, READY_TIMEOUT, || {
            dev.ensure_still_running()?;
            Ok(fs::read(&ready).ok())
        });
        let file = file.map_err(|error| anyhow!("{error:#}\n{}", dev.tail()))?;
        let found: DevFile = serde_json::from_slice(&file)
            .with_context(|| format!("in {}", String::from_utf8_lossy(&file)))?;
        let count = found.nodes.len();
        ensure!(count == NODES, "dev.json names {count} nodes");
        self.nodes = found.nodes;
        self.dev = Some(dev);
        Ok(())
    }

    /// Returns all nodes, in the order of `dev.json`.
    pub fn nodes(&self) -> &[DevNode] {
        &self.nodes
    }

    /// Returns the client URL of each node.
    pub fn urls(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.client.clone()).collect()
    }

    /// Returns the `weir dev` process, if it is running.
    pub fn dev(&mut self) -> Result<&mut Process> {
        self.dev.as_mut().context("weir dev is not running")
    }

    /// Kills one node with SIGKILL. `weir dev` reports the exit, and does not restart the node.
    pub fn kill(&mut self, index: usize) -> Result<()> {
        let node = &self.nodes[index];
        self.trial.step(format!("kill -9 of {}", node.name));
        kill9(&[node.pid], &self.dir).with_context(|| format!("kill -9 of {}", node.name))
    }

    /// Kills all nodes with SIGKILL, and only then `weir dev`, whose death would make them shut
    /// down gracefully. This is like a power cut, except that unsynced writes survive.
    pub fn kill_all(&mut self) -> Result<()> {
        self.trial.step("kill -9 of every node at once");
        let dev = self.dev.take().context("weir dev is not running")?;
        let mut pids = running_with(&self.dir);
        pids.retain(|pid| *pid != dev.pid());
        kill9(&pids, &self.dir)
    }

    /// Sends SIGTERM to `weir dev`, and waits for it to exit. Fails if it has to be killed or
    /// leaves a process behind.
    pub fn stop(&mut self) -> Result<()> {
        self.trial.step("stopping the cluster");
        let mut dev = self.dev.take().context("weir dev is not running")?;
        dev.signal(Signal::TERM)?;
        let status = dev.wait(STOP_TIMEOUT)?;
        let left = running_with(&self.dir);
        if !left.is_empty() {
            let tail = dev.tail();
            bail!("weir dev ended ({status}) and left processes {left:?}\n{tail}");
        }
        Ok(())
    }
}

impl Drop for DevCluster {
    fn drop(&mut self) {
        // The nodes have their own process groups, and may be slow to exit after their parent dies.
        drop(self.dev.take());
        sweep(&self.dir);
    }
}
