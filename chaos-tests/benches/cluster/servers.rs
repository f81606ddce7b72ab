//! The servers that are measured. Each begins empty, and its files go when it is dropped.

use std::{
    any::Any,
    fs,
    net::{SocketAddr, TcpStream},
    path::PathBuf,
    process::Command,
    time::Duration,
};

use anyhow::Result;
use tokio::runtime::Runtime;
use tonic::transport::Endpoint;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        ports,
        process::Process,
        wait::until,
    },
    workloads::buildstream::{BuildStream, Release},
};

const START_LIMIT: Duration = Duration::from_secs(60);

/// A running server, or a cluster behind one of its nodes.
pub(super) struct Server {
    pub(super) endpoint: Endpoint,
    pub(super) pids: Vec<u32>,
    /// Ends the processes when it is dropped.
    processes: Option<Box<dyn Any>>,
    dir: Option<PathBuf>,
}

/// So many nodes with the default configuration.
pub(super) fn nodes(nodes: usize, folder: &'static str) -> Options {
    Options {
        nodes,
        folder,
        ..Options::plain()
    }
}

impl Server {
    pub(super) fn weir(trial: &Trial, options: Options) -> Result<Self> {
        let dir = trial.dir().join(options.folder);
        let fleet = Fleet::on_loopback(trial, options)?;
        Ok(Self {
            endpoint: fleet.endpoint(0)?,
            pids: fleet.pids()(),
            processes: Some(Box::new(fleet)),
            dir: Some(dir),
        })
    }

    /// The server that comes with BuildStream. It never syncs.
    pub(super) fn casd(trial: &Trial) -> Result<Self> {
        let ([address], dir) = (ports::free()?, trial.dir().join("casd"));
        let mut command = Command::new(BuildStream::install(trial, Release::Two)?.casd()?);
        command
            .arg(format!("--bind={address}"))
            .arg("--log-level=error")
            .arg(&dir);
        let mut process = Process::spawn(trial, "casd", command, &dir.with_extension("log"))?;
        until("buildbox-casd to listen", START_LIMIT, || {
            process.still_runs()?;
            Ok(TcpStream::connect(address).ok())
        })?;
        Ok(Self {
            endpoint: format!("http://{address}").parse()?,
            pids: vec![process.pid()],
            processes: Some(Box::new(process)),
            dir: Some(dir),
        })
    }

    /// Tasks of this process that listen at an address.
    pub(super) fn in_process(address: SocketAddr, tasks: Runtime) -> Result<Self> {
        Ok(Self {
            endpoint: format!("http://{address}").parse()?,
            pids: Vec::new(),
            processes: Some(Box::new(tasks)),
            dir: None,
        })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        drop(self.processes.take());
        // What stays goes with the trial.
        let _ = self.dir.take().map(fs::remove_dir_all);
    }
}
