//! The fault rig: simulated networks, volumes and disks that fail on command. It needs root.
//!
//! ```text
//!  Testbed ── a private mount namespace for the run, with a cleanup process
//!    ├── Namespace ── a thread with its own network: one for each node, one for
//!    │                 clients. Processes that it starts share its network
//!    ├── Switch ── the only link between namespaces: delay, jitter, loss,
//!    │              duplicates, reordering, rate, cuts, for each direction
//!    ├── NameServer ── optional: host names, with slow lookups
//!    └── Volume ── an ext4 file system in a file: power cuts, no space, read-only,
//!          │        frozen, unmounted, flipped bytes, rollback to an older copy
//!          └── FaultDisk ── optional, below the file system: torn power
//!                            cuts, errors by byte range, delays
//! ```
//!
//! Guarantees: a run is invisible to the rest of the machine, and leaves nothing behind, even if
//! this process is killed. Namespaces and mounts are anonymous, so the kernel frees them with their
//! last user. Processes are killed with their namespace, and the reaper removes the files.
//!
//! The rig needs root, `/dev/net/tun`, loop devices, `ip`, `mkfs.ext4` and `perl`. [`available`]
//! reports what is missing.
//!
//! Without a [`faultdisk`], a power cut loses all unsynced writes, never just some of them.

pub(crate) mod event_log;
pub mod faultdisk;
mod ioctl;
pub(crate) mod log_pipe;
pub mod name_server;
pub mod namespace;
mod reaper;
pub mod switch;
pub mod testbed;
pub mod volume;

use std::{sync::OnceLock, thread};

use anyhow::{Context, Result};

pub use event_log::EventLog;
pub use namespace::Namespace;
pub use switch::{Link, Switch};
pub use testbed::Testbed;
pub use volume::{Backing, FileSystem, Volume, VolumeSpec};

/// Checks that this machine supports testbeds, by creating a namespace and a volume. The error is a
/// one-line reason. The result is cached for the process.
pub fn available() -> Result<(), String> {
    static FOUND: OnceLock<Result<(), String>> = OnceLock::new();
    FOUND.get_or_init(|| on_new_thread(probe)).clone()
}

/// Runs `attempt` on a new thread, so that the caller's namespaces do not change.
fn on_new_thread(attempt: fn() -> Result<(), String>) -> Result<(), String> {
    let made = thread::spawn(attempt).join();
    made.unwrap_or_else(|_| Err("the attempt panicked".into()))
}

fn probe() -> Result<(), String> {
    let attempt = || -> Result<()> {
        let dir = tempfile::tempdir()?;
        let base = Namespace::with_mounts().context("no namespaces")?;
        let namespace = base.with_network().context("no network namespace")?;
        switch::tun::open(&namespace, "10.99.0.1".parse()?, 1500).context("no TUN")?;
        let spec = VolumeSpec {
            bytes: 8 << 20,
            inodes: 128,
            ..VolumeSpec::default()
        };
        let mut volume = Volume::create(base, dir.path(), "probe", spec).context("no volume")?;
        volume.cut()?;
        volume.unmount()
    };
    attempt().map_err(|error| format!("{error:#}").replace('\n', " "))
}
