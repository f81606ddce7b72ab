//! `weir dev` under test: the development cluster that it starts, and its child
//! processes. All other tests start nodes by a [`Fleet`](crate::harness::fleet::Fleet).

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

/// Nodes of the cluster, each in a zone of its own.
const NODES: usize = 3;

/// From the start of `weir dev` until all nodes serve: includes the first
/// election and, after a crash, recovery, with an unoptimised program.
const READY_LIMIT: Duration = Duration::from_secs(90);

/// From SIGTERM until `weir dev` and its nodes are gone.
const STOP_LIMIT: Duration = Duration::from_secs(45);

/// One node as `dev.json` describes it.
#[derive(Clone, Debug, Deserialize)]
pub struct DevNode {
    /// Its name within the cluster.
    pub name: String,
    pub pid: u32,
    /// URL of the port for clients.
    pub client: String,
}

#[derive(Deserialize)]
struct DevFile {
    nodes: Vec<DevNode>,
}

/// `weir dev` with three nodes. Dropping it kills every process of it.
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
        ensure!(self.dev.is_none(), "weir dev runs already");
        let weir = program::weir(&self.trial)?;
        // Left by an earlier run: it would look as if the nodes were ready.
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
        let file = until(what, READY_LIMIT, || {
            dev.still_runs()?;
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

    /// All nodes, in the order of `dev.json`.
    pub fn nodes(&self) -> &[DevNode] {
        &self.nodes
    }

    /// URLs of the ports for clients.
    pub fn urls(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.client.clone()).collect()
    }

    /// The `weir dev` process, while it runs.
    pub fn dev(&mut self) -> Result<&mut Process> {
        self.dev.as_mut().context("weir dev does not run")
    }

    /// `kill -9` of one node. `weir dev` reports it, and leaves it dead.
    pub fn kill(&mut self, index: usize) -> Result<()> {
        let node = &self.nodes[index];
        self.trial.step(format!("kill -9 of {}", node.name));
        kill9(&[node.pid], &self.dir).with_context(|| format!("kill -9 of {}", node.name))
    }

    /// `kill -9` of every node in one call, then of `weir dev` (whose death tells
    /// its children to stop in good order): like a power cut without the loss of
    /// what the kernel had not written.
    pub fn kill_all(&mut self) -> Result<()> {
        self.trial.step("kill -9 of every node at once");
        let dev = self.dev.take().context("weir dev does not run")?;
        let mut pids = running_with(&self.dir);
        pids.retain(|pid| *pid != dev.pid());
        kill9(&pids, &self.dir)
    }

    /// SIGTERM to `weir dev`; waits until it has ended by itself. An error when it had
    /// to be killed, or left a process behind.
    pub fn stop(&mut self) -> Result<()> {
        self.trial.step("stopping the cluster");
        let mut dev = self.dev.take().context("weir dev does not run")?;
        dev.signal(Signal::TERM)?;
        let status = dev.wait(STOP_LIMIT)?;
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
        // The nodes are in groups of their own, and might take their time over the
        // end of their parent.
        drop(self.dev.take());
        sweep(&self.dir);
    }
}
