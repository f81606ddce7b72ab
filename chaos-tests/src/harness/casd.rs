//! `buildbox-casd` as a cache server: an upstream that is not Weir.

use std::{net::TcpStream, process::Command, time::Duration};

use anyhow::Result;

use crate::{
    Trial,
    harness::{ports, process::Process, wait::until},
    workloads::buildstream::BuildStream,
};

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A running server for blobs and refs. Dropping it kills the process.
pub struct Casd {
    pub url: String,
    _process: Process,
}

impl Casd {
    /// Starts the server that comes with BuildStream 2, on loopback and with an empty cache.
    pub fn start(trial: &Trial, buildstream: &BuildStream) -> Result<Self> {
        let [socket] = ports::free()?;
        let dir = trial.dir().join(format!("casd-{}", socket.port()));
        let mut command = Command::new(buildstream.casd()?);
        command.arg(format!("--bind={socket}")).arg(&dir);
        let log = dir.with_extension("log");
        let mut process = Process::spawn(trial, "buildbox-casd", command, &log)?;
        until("buildbox-casd to listen", START_TIMEOUT, || {
            process.ensure_still_running()?;
            Ok(TcpStream::connect(socket).ok())
        })?;
        Ok(Self {
            url: format!("http://{socket}"),
            _process: process,
        })
    }
}
