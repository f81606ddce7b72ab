//! `bst-artifact-server`, the cache server that comes with BuildStream 1.

use std::{net::TcpStream, path::Path, process::Command, time::Duration};

use anyhow::Result;

use super::BuildStream;
use crate::{
    Trial,
    harness::{ports, process::Process, wait},
};

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A running server that accepts pushes. Dropping it ends its process.
pub struct ArtifactServer {
    pub url: String,
    _process: Process,
}

impl ArtifactServer {
    /// Starts the server of this BuildStream on the directory `dir`.
    pub fn start(trial: &Trial, bst: &BuildStream, dir: &Path) -> Result<Self> {
        const NAME: &str = "bst-artifact-server";
        let [address] = ports::free()?;
        let mut command = Command::new(bst.bst.with_file_name(NAME));
        // By default, the server evicts artifacts unless the volume has 2 GB of free space.
        command
            .args(["--enable-push", "--head-room-min=0", "--head-room-max=0"])
            .arg(format!("--port={}", address.port()))
            .arg(dir)
            .env("LC_ALL", "C.UTF-8");
        let log = trial.dir().join(format!("{NAME}.log"));
        let mut process = Process::spawn(trial, NAME, command, &log)?;
        wait::until(NAME, START_TIMEOUT, || {
            process.ensure_still_running()?;
            Ok(TcpStream::connect(address).ok())
        })?;
        Ok(Self {
            url: format!("http://{address}"),
            _process: process,
        })
    }
}
