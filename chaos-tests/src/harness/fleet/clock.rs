//! Clock skew: steps a node's wall clock with libfaketime, which reads the offset from a file.
//!
//! The monotonic clock is unaffected, as it is when a real wall clock is stepped.

use std::{fs, path::PathBuf, process::Command, time::Duration};

use anyhow::{Context, Result};
use serde_json::json;

use super::{Fleet, Node};
use crate::harness::{tools::Missing, wait::until};

/// Path of libfaketime, relative to the library directory of this machine's architecture.
const LIBRARY: &str = "faketime/libfaketimeMT.so.1";

/// Timeout for the election that skipped time may cause.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(90);

impl Fleet {
    /// Lets time pass for all nodes, and waits until the running ones have a quorum.
    pub fn skip_time(&self, duration: Duration) -> Result<()> {
        self.options
            .time
            .as_ref()
            .context("this fleet runs in real time")?
            .skip(duration)?;
        self.healthy().into_iter().try_for_each(|node| {
            until("a quorum", ELECTION_TIMEOUT, || {
                Ok(matches!(self.get(node, "/readyz/quorum"), Ok((200, _))).then_some(()))
            })
        })
    }

    /// Sets the offset of a node's wall clock from the real time.
    pub fn step_clock(&self, number: usize, seconds: i64) -> Result<()> {
        let node = self.node(number);
        anyhow::ensure!(
            self.options.clocks,
            "this fleet was started without `Options::clocks`"
        );
        let detail = json!({"node": node.name, "seconds": seconds});
        self.events.enter("clock", detail);
        set(node, seconds)
    }
}

/// Checks that libfaketime is installed; the error says in one line what to install.
pub fn available() -> Result<(), String> {
    library().map(drop).map_err(|error| format!("{error:#}"))
}

/// Returns the path of libfaketime. If it is missing, the error names its package.
pub(super) fn library() -> Result<PathBuf> {
    let found = fs::read_dir("/usr/lib")?
        .flatten()
        .map(|entry| entry.path().join(LIBRARY))
        .find(|path| path.is_file());
    let package = "libfaketime is missing: apt-get install libfaketime";
    Ok(found.ok_or_else(|| Missing(package.into()))?)
}

/// Atomically replaces the file with a node's clock offset.
pub(super) fn set(node: &Node, seconds: i64) -> Result<()> {
    let file = node.clock();
    let next = node.clock().with_extension("next");
    fs::write(&next, format!("{seconds:+}"))?;
    Ok(fs::rename(next, file)?)
}

/// Preloads libfaketime into a command.
pub(super) fn preload(command: &mut Command, node: &Node) -> Result<()> {
    command
        .env("LD_PRELOAD", library()?)
        .env("FAKETIME_TIMESTAMP_FILE", node.clock())
        .env("FAKETIME_DONT_FAKE_MONOTONIC", "1")
        .env("FAKETIME_NO_CACHE", "1")
        .env("NO_FAKE_STAT", "1");
    Ok(())
}
