//! `weir proxy` beside a client.

use std::{
    ffi::OsString,
    fs::{self, File},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    time::Duration,
};

use anyhow::{Result, ensure};
use rand::RngExt;
use rustix::process::Signal;

use crate::{
    Trial,
    faults::rig::Namespace,
    harness::{ports, process::Process, program, wait::until},
};

/// Timeout for starting and for stopping, which only a hang reaches.
const TIMEOUT: Duration = Duration::from_secs(60);

/// How a proxy is started.
#[derive(Clone)]
pub struct Launch {
    trial: Trial,
    pub program: PathBuf,
    pub port: u16,
    /// The URL of the server, followed by further arguments.
    pub arguments: Vec<OsString>,
    /// The directory for blobs.
    pub dir: PathBuf,
    /// The proxy's network, if it is not that of the thread that starts it.
    pub network: Option<Arc<Namespace>>,
}

/// A running proxy. Dropping it kills the process.
pub struct LocalProxy {
    pub url: String,
    launch: Launch,
    process: Process,
}

impl Launch {
    /// Prepares a proxy on a free port, with a directory of its own.
    pub fn new(trial: &Trial, server: &str) -> Result<Self> {
        Self::of(&program::weir(trial)?, trial, server)
    }

    /// Like [`Self::new`], for another build of `weir`.
    pub fn of(program: &Path, trial: &Trial, server: &str) -> Result<Self> {
        let [address] = ports::free()?;
        Ok(Self {
            trial: trial.clone(),
            program: program.to_owned(),
            port: address.port(),
            arguments: vec![server.into()],
            dir: trial.dir().join(format!("proxy-{}", address.port())),
            network: None,
        })
    }

    #[must_use]
    pub fn with(mut self, flag: &str, value: impl Into<OsString>) -> Self {
        self.arguments.extend([flag.into(), value.into()]);
        self
    }

    /// Returns the command, without any of this process's variables.
    #[must_use]
    pub fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        command.env_clear().arg("proxy").args(&self.arguments);
        command.arg(format!("--port={}", self.port));
        command.arg("--cache-dir").arg(&self.dir);
        command
    }

    /// Starts the proxy, and waits until it serves.
    pub fn start(self) -> Result<LocalProxy> {
        let logs = tempfile::Builder::new()
            .prefix("proxy-")
            .suffix(".log")
            .tempfile_in(self.trial.dir());
        let (_, log) = logs?.keep()?;
        let inside = self
            .network
            .as_ref()
            .map(|namespace| namespace.enter())
            .transpose()?;
        let mut process = Process::spawn(&self.trial, "weir proxy", self.command(), &log)?;
        drop(inside);
        until("the proxy to serve", TIMEOUT, || {
            process.ensure_still_running()?;
            Ok(process.output().contains("is served at").then_some(()))
        })?;
        Ok(LocalProxy {
            url: format!("http://127.0.0.1:{}", self.port),
            launch: self,
            process,
        })
    }
}

impl LocalProxy {
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.launch.dir
    }

    #[must_use]
    pub fn output(&self) -> String {
        self.process.output()
    }

    /// Stops the proxy as Ctrl-C does, and returns all that it has printed.
    pub fn stop(mut self) -> Result<String> {
        self.process.signal(Signal::INT)?;
        let status = self.process.wait(TIMEOUT)?;
        ensure!(status.success(), "{status}: {}", self.process.tail());
        Ok(self.output())
    }

    /// Kills the proxy, calls `meanwhile` with its directory, and starts it again.
    pub fn restart(&mut self, meanwhile: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
        self.process.ensure_still_running()?;
        self.process.kill();
        meanwhile(&self.launch.dir)?;
        *self = self.launch.clone().start()?;
        Ok(())
    }
}

/// Overwrites a byte in every 64 KiB of each file below a directory. Returns their number.
pub fn damage(dir: &Path, random: &mut impl RngExt) -> Result<u64> {
    let mut damaged = 0;
    for entry in fs::read_dir(dir)?.flatten() {
        if entry.path().is_dir() {
            damaged += damage(&entry.path(), random)?;
        } else if let Ok(file) = File::options().write(true).open(entry.path()) {
            let length = file.metadata()?.len();
            for start in (0..length).step_by(64 << 10) {
                let offset = random.random_range(start..length.min(start + (64 << 10)));
                file.write_all_at(&[random.random()], offset)?;
                damaged += 1;
            }
        }
    }
    Ok(damaged)
}
