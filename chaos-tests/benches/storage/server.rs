//! The nodes that are measured. They begin empty, and their files are removed when they are dropped.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::Result;
use weir_chaos_tests::{
    Trial,
    checkers::invariants::levels::disk_bytes,
    harness::{
        fleet::{Fleet, Options},
        process::processor_seconds,
        program,
    },
};

const DIRECTORY: &str = "fleet";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    Baseline,
    This,
}

impl Side {
    /// Both sides; they take turns in being first.
    pub(super) fn both(round: usize) -> [Self; 2] {
        match round % 2 {
            0 => [Self::Baseline, Self::This],
            _ => [Self::This, Self::Baseline],
        }
    }
}

/// The two programs.
pub(super) struct Sides {
    trial: Trial,
    programs: [PathBuf; 2],
}

impl Sides {
    pub(super) fn new(trial: &Trial, baseline: &Path) -> Result<Self> {
        Ok(Self {
            trial: trial.clone(),
            programs: [baseline.canonicalize()?, program::weir(trial)?],
        })
    }

    /// Starts a cluster. The previous one must have been dropped.
    pub(super) fn start(&self, side: Side, nodes: usize) -> Result<Server> {
        self.trial.step(format!("{side:?}, {nodes} node(s)"));
        let options = Options {
            nodes,
            folder: DIRECTORY,
            program: Some(self.programs[side as usize].clone()),
            ..Options::plain()
        };
        Ok(Server {
            fleet: Fleet::on_loopback(&self.trial, options)?,
            side,
        })
    }
}

pub(super) struct Server {
    pub(super) fleet: Fleet,
    side: Side,
}

impl Server {
    /// Waits until every copy is in place and compressed.
    pub(super) fn settle(&mut self) -> Result<()> {
        self.fleet.wait_settled()?;
        match self.side {
            Side::Baseline => Ok(()),
            Side::This => self.fleet.wait_compressed(),
        }
    }

    /// Bytes that the blobs of one node take on disk by its own account, on average.
    pub(super) fn stored_bytes(&self) -> Result<f64> {
        let nodes = self.fleet.members();
        let stored = |node: &usize| self.fleet.metric(*node, "weir_store_bytes", "\"blobs\"");
        Ok(nodes.iter().map(stored).sum::<Result<f64>>()? / nodes.len() as f64)
    }

    /// The same as the file system counts it, with the unused rest of the open segment (64 MiB).
    pub(super) fn allocated_bytes(&self) -> f64 {
        let nodes = self.fleet.nodes();
        let stores = nodes.iter().map(|node| node.data().join("blobs"));
        stores.map(|store| disk_bytes(&store)).sum::<u64>() as f64 / nodes.len() as f64
    }

    /// Bytes that all nodes have sent to each other. The baseline does not count them.
    pub(super) fn peer_bytes(&self) -> Result<Option<f64>> {
        if self.side == Side::Baseline {
            return Ok(None);
        }
        let sent = |node| {
            self.fleet
                .metric(node, "weir_peer_bytes_total", "direction=\"sent\"")
        };
        let sum: Result<f64> = self.fleet.members().into_iter().map(sent).sum();
        sum.map(Some)
    }

    pub(super) fn cpu_seconds(&self) -> Result<f64> {
        let pids = self.fleet.nodes().iter().filter_map(|node| node.pid());
        processor_seconds(&pids.collect::<Vec<_>>())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        for node in self.fleet.members() {
            self.fleet.kill(node);
        }
        // A failure shows when the next cluster is founded.
        let _ = fs::remove_dir_all(self.fleet.trial().dir().join(DIRECTORY).join("nodes"));
    }
}
