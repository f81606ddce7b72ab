//! Nodes that exit by themselves, and nodes that cannot exit yet.

use std::{fmt, process::ExitStatus};

use anyhow::{Context, Result};
use rustix::process::Signal;
use serde_json::json;

use super::{Fleet, lifecycle::STOP_TIMEOUT};
use crate::harness::trial::tail;

/// Number of lines at the end of a log that contain the reason for an exit.
const LAST_LINES: usize = 5;

/// How a node's process exited.
pub struct Exit {
    node: String,
    status: ExitStatus,
    last_lines: String,
}

impl Exit {
    /// Returns `true` if the node exited with an error code, and its last log lines contain this
    /// text.
    #[must_use]
    pub(crate) fn is_failure_with(&self, text: &str) -> bool {
        self.status.code().is_some_and(|code| code != 0) && self.last_lines.contains(text)
    }
}

impl fmt::Display for Exit {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let node = &self.node;
        let status = self.status;
        write!(out, "{node} ended with {status}\n{}", self.last_lines)
    }
}

impl Fleet {
    /// Returns how a node exited by itself, or `None` if it is running or was stopped or killed.
    pub fn exit(&mut self, number: usize) -> Result<Option<Exit>> {
        let node = &mut self.nodes[number];
        let status = node.process.as_mut().map(|process| process.status());
        Ok(status.transpose()?.flatten().map(|status| Exit {
            node: node.name.clone(),
            status,
            last_lines: tail(&node.log(), LAST_LINES),
        }))
    }

    /// Sends SIGTERM without waiting, because a node whose disk hangs cannot exit.
    pub fn terminate(&mut self, number: usize) -> Result<()> {
        let node = &mut self.nodes[number];
        self.events.enter("stop", json!({"node": node.name}));
        let process = node.process.as_mut().context("the node is not running")?;
        process.signal(Signal::TERM)
    }

    /// Waits for a [terminated](Self::terminate) node to exit, and starts it again.
    pub(crate) fn start_after_exit(&mut self, number: usize) -> Result<()> {
        if let Some(process) = &mut self.nodes[number].process {
            process.wait(STOP_TIMEOUT)?;
        }
        self.revive(number)
    }
}
