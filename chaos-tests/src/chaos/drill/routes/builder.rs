//! Runs one build, finds the node that transfers its file, and times the remainder of the build.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow};

use crate::{faults::rig::switch::Traffic, workloads::printed_config::Transfers};

/// Size of a build's file: two seconds at [`LINK_RATE`].
pub(super) const FILE_BYTES: usize = 12 << 20;

/// Bandwidth between the build machine and the route, in bits per second.
pub(super) const LINK_RATE: u64 = 50_000_000;

/// A node counts as in use once it has transferred this many bytes, which is far more than health
/// checks and the probe transfer.
const IN_USE_BYTES: u64 = 2 << 20;

const POLL: Duration = Duration::from_millis(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    Push,
    Pull,
}

pub(super) struct Build {
    pub(super) direction: Direction,
    pub(super) result: Result<()>,
    /// Time from the moment a node was in use to the end of the build; `None` if no node was used.
    pub(super) time: Option<Duration>,
}

pub(super) struct Builder<'a> {
    pub(super) transfers: Transfers<'a>,
    pub(super) traffic: Traffic,
    /// The namespace that connects to the nodes: the proxy, or else the build machine.
    pub(super) caller: usize,
    /// The namespace of the build machine.
    pub(super) machine: usize,
}

impl Builder<'_> {
    /// Runs a build, and calls `in_use` with the namespace of the node that transfers its file.
    pub(super) fn build(&mut self, direction: Direction, in_use: impl FnOnce(usize)) -> Build {
        let transfers = &mut self.transfers;
        let traffic = &self.traffic;
        let before = traffic.bytes_with(self.caller);
        let busy_node = || {
            let mut now = traffic.bytes_with(self.caller).into_iter();
            let busy = now.find(|(other, bytes)| {
                let since = bytes - before.get(other).unwrap_or(&0);
                *other != self.machine && since >= IN_USE_BYTES
            });
            busy.map(|(node, _)| node)
        };
        thread::scope(|scope| {
            let running = scope.spawn(|| match direction {
                Direction::Push => transfers.push(),
                Direction::Pull => transfers.pull(),
            });
            let mut start = None;
            while !running.is_finished() {
                if let Some(node) = busy_node() {
                    start = Some(Instant::now());
                    in_use(node);
                    break;
                }
                thread::sleep(POLL);
            }
            let result = running.join();
            Build {
                direction,
                result: result.unwrap_or_else(|_| Err(anyhow!("the build panicked"))),
                time: start.map(|start| start.elapsed()),
            }
        })
    }
}
