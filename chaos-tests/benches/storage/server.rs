//! The nodes that are measured. They begin empty, and their files are removed when they are dropped.

use std::{
    path::{Path, PathBuf},
    time::Instant,
};

use anyhow::Result;
use weir_chaos_tests::{
    Trial,
    checkers::invariants::levels::disk_bytes,
    harness::{fleet::Options, process::processor_seconds, program, runtime::single_threaded},
};

use crate::common::{
    baseline::Side,
    launcher::Cluster,
    load::{connect, send_all},
    requests::Request,
};

/// The binaries of the baseline and of this build.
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
            directory: "fleet",
            program: Some(self.programs[side as usize].clone()),
            ..Options::plain()
        };
        Ok(Server {
            cluster: Cluster::start(&self.trial, options)?,
            side,
        })
    }
}

pub(super) struct Server {
    cluster: Cluster,
    side: Side,
}

impl Server {
    /// Sends these requests to the first node over one connection, and returns the elapsed seconds.
    pub(super) fn send(&self, requests: &[Request], concurrency: usize) -> Result<f64> {
        single_threaded()?.block_on(async {
            let clients = connect(&self.cluster.address()?, 1).await?;
            // Flushes the page cache, so that the writes of an earlier measurement cost nothing here.
            rustix::fs::sync();
            let started = Instant::now();
            send_all(&clients, concurrency, requests).await?;
            Ok(started.elapsed().as_secs_f64())
        })
    }

    /// Waits until every copy is in place and compressed. The baseline may not report compression.
    pub(super) fn settle(&mut self) -> Result<()> {
        match self.side {
            Side::Baseline => self.cluster.fleet.wait_settled(),
            Side::This => self.cluster.settle(),
        }
    }

    /// Returns the mean size of a node's blobs on disk, as the nodes report it.
    pub(super) fn stored_bytes(&self) -> Result<f64> {
        let nodes = self.cluster.fleet.members();
        let stored = |node: &usize| {
            self.cluster
                .fleet
                .metric(*node, "weir_store_bytes", "\"blobs\"")
        };
        Ok(nodes.iter().map(stored).sum::<Result<f64>>()? / nodes.len() as f64)
    }

    /// Returns the mean size of a node's blobs as the file system counts it. That includes the
    /// unused part of the open segment (64 MiB).
    pub(super) fn allocated_bytes(&self) -> f64 {
        let nodes = self.cluster.fleet.nodes();
        let stores = nodes.iter().map(|node| node.data().join("blobs"));
        stores.map(|store| disk_bytes(&store)).sum::<u64>() as f64 / nodes.len() as f64
    }

    /// Returns the bytes that the nodes have sent to each other. The baseline does not count them.
    pub(super) fn peer_bytes(&self) -> Result<Option<f64>> {
        if self.side == Side::Baseline {
            return Ok(None);
        }
        let sent = |node| {
            self.cluster
                .fleet
                .metric(node, "weir_peer_bytes_total", "direction=\"sent\"")
        };
        let sum: Result<f64> = self.cluster.fleet.members().into_iter().map(sent).sum();
        sum.map(Some)
    }

    pub(super) fn cpu_seconds(&self) -> Result<f64> {
        processor_seconds(&self.cluster.fleet.running_pids())
    }
}
