//! Starts the Weir clusters that are measured. Each starts empty, and its files are deleted when it
//! is dropped, so that a benchmark can start many without filling the disk.

use std::{fs, path::PathBuf};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::fleet::{Fleet, Options},
};

use super::client::Address;

/// Running nodes on loopback. Concurrent clusters each need their own `Options::directory`.
pub(crate) struct Cluster {
    // Fields are dropped in order, so the processes end before their files are deleted.
    pub(crate) fleet: Fleet,
    pub(crate) directory: Directory,
}

impl Cluster {
    pub(crate) fn start(trial: &Trial, options: Options) -> Result<Self> {
        let directory = Directory::new(trial, options.directory)?;
        let fleet = Fleet::on_loopback(trial, options)?;
        Ok(Self { fleet, directory })
    }

    /// Starts a cluster that is created with these arguments of `weir init`.
    pub(crate) fn restore(trial: &Trial, options: Options, arguments: &[&str]) -> Result<Self> {
        let directory = Directory::new(trial, options.directory)?;
        let fleet = Fleet::restored(trial, options, arguments)?;
        Ok(Self { fleet, directory })
    }

    /// Returns the URL of the first node, which receives all requests.
    pub(crate) fn url(&self) -> &str {
        &self.fleet.node(0).client
    }

    /// Returns the address of the first node.
    pub(crate) fn address(&self) -> Result<Address> {
        let (scheme, socket) = self.url().split_once("://").context("not a URL")?;
        let ca = (scheme == "https").then(|| self.fleet.certificate("ca.pem"));
        Address::new(socket.parse()?, ca)
    }

    /// Waits until every copy of every blob is in place and compressed.
    pub(crate) fn settle(&mut self) -> Result<()> {
        self.fleet.wait_settled()?;
        self.fleet.wait_compressed()
    }
}

/// A subdirectory of the trial's directory, which is deleted when this is dropped.
pub(crate) struct Directory(pub(crate) PathBuf);

impl Directory {
    pub(crate) fn new(trial: &Trial, name: &str) -> Result<Self> {
        ensure!(!name.is_empty(), "the directory needs a name");
        let path = trial.dir().join(name);
        fs::create_dir(&path)?;
        Ok(Self(path))
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        // Anything left is deleted with the trial.
        let _ = fs::remove_dir_all(&self.0);
    }
}
