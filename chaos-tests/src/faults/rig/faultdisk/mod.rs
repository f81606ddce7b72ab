//! Block device that fails on command, below an ordinary file system.
//!
//! ```text
//!  ext4 ── loop device ── the file of a FUSE file system ── Disk (a process)
//!                          flushes of ext4 are its FSYNC     ├── Cache  writes since the last sync
//!                                                            ├── Rules  what fails, what is slow
//!                                                            ├── Model  when a real device would respond
//!                                                            └── image  what is durable
//! ```
//!
//! Guarantees: the image holds the synced data, plus the unsynced data that a power cut kept
//! according to its seed. After a power cut, every access fails until the disk is attached again. A
//! failed sync loses the unsynced writes before it.
//!
//! In addition to the rig's requirements, this needs `/dev/fuse` and the `chaos` program, which
//! serves the disk.

mod cache;
mod disk;
mod fuse;
mod model;
mod rules;

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{Child, ChildStdin, ChildStdout, Command, Stdio},
    sync::{Arc, OnceLock},
};

use anyhow::{Context, Result, anyhow, ensure};
use parking_lot::Mutex;

use super::{Backing, Namespace, Volume, VolumeSpec};
use crate::harness::program;

pub(crate) use self::cache::BLOCK_BYTES;
pub use self::{
    cache::Keep,
    disk::{Disk, DiskStatus, Order},
    fuse::serve,
    model::{Device, DeviceUsage},
    rules::{Access, Failure, Slow},
};

/// A running disk process. It is killed on drop.
pub struct FaultDisk {
    namespace: Arc<Namespace>,
    mount: PathBuf,
    child: Child,
    // The lock is held for one command and its response.
    pipes: Mutex<(ChildStdin, BufReader<ChildStdout>)>,
}

impl FaultDisk {
    /// Starts a disk on `NAME.image` in `dir`, mounted in the namespace at
    /// `NAME.disk`.
    pub fn start(namespace: Arc<Namespace>, dir: &Path, name: &str) -> Result<FaultDisk> {
        let mount = dir.join(format!("{name}.disk"));
        fs::create_dir(&mount)?;
        // Use relative paths, because a trial kills processes that have its directory on their
        // command line.
        let mut command = Command::new("setpriv");
        command
            .args(["--pdeathsig", "KILL", "--"])
            .arg(program::chaos()?)
            .arg("disk")
            .args([format!("{name}.image"), format!("{name}.disk")])
            .current_dir(dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut child = namespace.run(move || command.spawn())??;
        let pipes = child.stdin.take().zip(child.stdout.take());
        let (input, output) = pipes.context("the disk process has no pipes")?;
        let disk = FaultDisk {
            namespace,
            mount,
            child,
            pipes: Mutex::new((input, BufReader::new(output))),
        };
        read_status(&mut disk.pipes.lock().1).context("the disk process failed to start")?;
        Ok(disk)
    }

    /// Returns the backing file for a loop device, as the namespaces see it.
    pub fn file(&self) -> PathBuf {
        self.mount.join(fuse::NAME)
    }

    /// Sends a command to the disk, and waits until it is done.
    pub fn order(&self, order: &Order) -> Result<DiskStatus> {
        let (input, output) = &mut *self.pipes.lock();
        let line = serde_json::to_string(order)?;
        writeln!(input, "{line}")
            .map_err(anyhow::Error::from)
            .and_then(|()| read_status(output))
            .with_context(|| format!("disk command {line}"))
    }
}

fn read_status(output: &mut impl BufRead) -> Result<DiskStatus> {
    let mut line = String::new();
    ensure!(
        output.read_line(&mut line)? > 0,
        "the disk process has exited"
    );
    let status: Result<DiskStatus, String> = serde_json::from_str(&line)?;
    status.map_err(|error| anyhow!("{error}"))
}

impl Drop for FaultDisk {
    fn drop(&mut self) {
        // Any remaining user of the disk gets errors from now on.
        let _ = self.child.kill();
        let _ = self.child.wait();
        if let Some(mount) = self.mount.to_str() {
            let _ = self.namespace.command("umount", &["-l", mount]);
        }
    }
}

/// Checks that this machine supports faulty disks, by creating one. The error is a one-line reason.
/// The result is cached for the process.
pub fn available() -> Result<(), String> {
    static FOUND: OnceLock<Result<(), String>> = OnceLock::new();
    FOUND
        .get_or_init(|| super::available().and_then(|()| super::on_new_thread(probe)))
        .clone()
}

fn probe() -> Result<(), String> {
    let attempt = || -> Result<()> {
        ensure!(Path::new("/dev/fuse").exists(), "there is no /dev/fuse");
        let dir = tempfile::tempdir()?;
        let spec = VolumeSpec {
            bytes: 8 << 20,
            inodes: 128,
            backing: Backing::FaultDisk,
            ..VolumeSpec::default()
        };
        let mut volume = Volume::create(Namespace::with_mounts()?, dir.path(), "probe", spec)?;
        volume.unmount()
    };
    attempt().map_err(|error| format!("{error:#}").replace('\n', " "))
}
