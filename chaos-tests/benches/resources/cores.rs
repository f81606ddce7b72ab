//! Assigns half of the cores to the node and half to its clients, as if they ran on two machines.
//!
//! On shared cores, a modest client's latency would depend on the kernel's scheduler, not the node.

use anyhow::{Result, ensure};
use rustix::{
    process::setpriority_process,
    thread::{CpuSet, gettid, sched_getaffinity, sched_setaffinity},
};
use tokio::runtime::{Builder, Runtime};

/// A split of the cores. Dropping it gives the calling thread all cores again.
pub(super) struct Cores {
    all: CpuSet,
    node: CpuSet,
    clients: CpuSet,
}

impl Cores {
    /// Moves the calling thread to the cores of the clients.
    pub(super) fn split() -> Result<Self> {
        let all = sched_getaffinity(None)?;
        let mut node = CpuSet::new();
        let mut clients = CpuSet::new();
        let cores = Vec::from_iter((0..CpuSet::MAX_CPU).filter(|core| all.is_set(*core)));
        ensure!(cores.len() > 1, "this part needs two cores");
        let (first, second) = cores.split_at(cores.len() / 2);
        first.iter().for_each(|core| node.set(*core));
        second.iter().for_each(|core| clients.set(*core));
        sched_setaffinity(None, &clients)?;
        Ok(Self { all, node, clients })
    }

    /// Calls `start` so that the processes it creates run on the node's cores.
    pub(super) fn run_on_node_cores<T>(&self, start: impl FnOnce() -> Result<T>) -> Result<T> {
        sched_setaffinity(None, &self.node)?;
        let started = start();
        sched_setaffinity(None, &self.clients)?;
        started
    }

    /// Returns a runtime for background clients, whose threads have a lower priority than the
    /// caller.
    pub(super) fn background(&self) -> Result<Runtime> {
        let lower = || {
            setpriority_process(Some(gettid()), 19)
                .expect("lowering a priority needs no privileges")
        };
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(self.clients.count() as usize);
        Ok(builder.enable_all().on_thread_start(lower).build()?)
    }
}

impl Drop for Cores {
    fn drop(&mut self) {
        sched_setaffinity(None, &self.all).expect("the thread had these cores before");
    }
}
