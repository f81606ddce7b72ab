//! Nodes that exit by themselves, and nodes that cannot exit yet.

use std::{fmt, process::ExitStatus};

use anyhow::{Context, Result};
use rustix::process::Signal;
use serde_json::json;

use super::{Fleet, lifecycle::STOP_LIMIT};
use crate::harness::trial::tail;

/// Lines at the end of a log in which a node says why it exits.
const LAST_LINES: usize = 5;

/// The end of a node's process.
pub struct Exit {
    node: String,
    status: ExitStatus,
    last_lines: String,
}

impl Exit {
    /// `true` if the node exited with an error code, and with this text in its last lines.
    #[must_use]
    pub fn is_failure_with(&self, text: &str) -> bool {
        self.status.code().is_some_and(|code| code != 0) && self.last_lines.contains(text)
    }
}

impl fmt::Display for Exit {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (node, status) = (&self.node, self.status);
        write!(out, "{node} ended with {status}\n{}", self.last_lines)
    }
}

impl Fleet {
    /// How a node has ended by itself; `None` if it runs, or if it was stopped or killed.
    pub fn exit(&mut self, number: usize) -> Result<Option<Exit>> {
        let node = &mut self.nodes[number];
        let status = node.process.as_mut().map(|process| process.status());
        Ok(status.transpose()?.flatten().map(|status| Exit {
            node: node.name.clone(),
            status,
            last_lines: tail(&node.log(), LAST_LINES),
        }))
    }

    /// SIGTERM, without waiting: a node whose disk hangs cannot exit.
    pub fn terminate(&mut self, number: usize) -> Result<()> {
        let node = &mut self.nodes[number];
        self.events.enter("stop", json!({"node": node.name}));
        let process = node.process.as_mut().context("it does not run")?;
        process.signal(Signal::TERM)
    }

    /// Waits for the end of a [terminated](Self::terminate) node, and starts it again.
    pub fn start_after_exit(&mut self, number: usize) -> Result<()> {
        if let Some(process) = &mut self.nodes[number].process {
            process.wait(STOP_LIMIT)?;
        }
        self.revive(number)
    }
}
