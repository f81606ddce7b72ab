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
//! Promised: what was synced is in the image, and nothing else but what a cut
//! left by order of its seed; a disk whose power was cut refuses everything
//! until it is attached again; a sync that fails loses what came before it.
//!
//! Needed beside the rig: `/dev/fuse`, and the program `chaos`, which is also
//! the disk.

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

pub use self::{
    cache::{BLOCK_BYTES, Keep},
    disk::{Disk, DiskStatus, Order},
    fuse::serve,
    model::{Device, DeviceUsage},
    rules::{Access, Failure, Slow},
};

/// A running disk, for as long as this lives.
pub struct FaultDisk {
    namespace: Arc<Namespace>,
    mount: PathBuf,
    child: Child,
    // A blocking mutex: one order and its answer at a time.
    wires: Mutex<(ChildStdin, BufReader<ChildStdout>)>,
}

impl FaultDisk {
    /// Starts a disk on `NAME.image` in `dir`, mounted in the namespace at
    /// `NAME.disk`.
    pub fn start(namespace: Arc<Namespace>, dir: &Path, name: &str) -> Result<FaultDisk> {
        let mount = dir.join(format!("{name}.disk"));
        fs::create_dir(&mount)?;
        // Names without a folder: trials look for processes with theirs.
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
        let wires = child.stdin.take().zip(child.stdout.take());
        let (input, output) = wires.context("a disk without wires")?;
        let disk = FaultDisk {
            namespace,
            mount,
            child,
            wires: Mutex::new((input, BufReader::new(output))),
        };
        answer(&mut disk.wires.lock().1).context("a disk does not start")?;
        Ok(disk)
    }

    /// The file that a loop device is put on, as the namespaces see it.
    pub fn file(&self) -> PathBuf {
        self.mount.join(fuse::NAME)
    }

    /// Sends a command to the disk, and waits until it is done.
    pub fn order(&self, order: &Order) -> Result<DiskStatus> {
        let (input, output) = &mut *self.wires.lock();
        let line = serde_json::to_string(order)?;
        writeln!(input, "{line}")
            .map_err(anyhow::Error::from)
            .and_then(|()| answer(output))
            .with_context(|| format!("a disk, ordered {line}"))
    }
}

fn answer(output: &mut impl BufRead) -> Result<DiskStatus> {
    let mut line = String::new();
    ensure!(output.read_line(&mut line)? > 0, "it has ended");
    let told: Result<DiskStatus, String> = serde_json::from_str(&line)?;
    told.map_err(|error| anyhow!("{error}"))
}

impl Drop for FaultDisk {
    fn drop(&mut self) {
        // Whoever still uses it gets errors from here on.
        let _ = self.child.kill();
        let _ = self.child.wait();
        if let Some(mount) = self.mount.to_str() {
            let _ = self.namespace.command("umount", &["-l", mount]);
        }
    }
}

/// Checks that this machine can have such disks; the error says in one line why not.
/// Tried once in a process, for real.
pub fn available() -> Result<(), String> {
    static FOUND: OnceLock<Result<(), String>> = OnceLock::new();
    FOUND
        .get_or_init(|| super::available().and_then(|()| super::apart(try_it)))
        .clone()
}

fn try_it() -> Result<(), String> {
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
