//! The fault rig: simulated networks, volumes and disks that fail on command. It needs root.
//!
//! ```text
//!  Testbed ── one mount namespace, private to the run; a cleanup process behind it
//!    ├── Namespace ── a thread with a network of its own: one for each node, one for
//!    │                 clients. Processes that it starts share its network
//!    ├── Switch ── the only wire between namespaces: delay, jitter, loss,
//!    │              duplicates, reordering, rate, cuts, for each direction
//!    ├── NameServer ── where a fleet asks for it: host names, with slow lookups
//!    └── Volume ── an ext4 file system in a file: power cuts, no space, read-only,
//!          │        frozen, gone, flipped bytes, put back in an older state
//!          └── FaultDisk ── where a scenario asks for it, a disk below: torn power
//!                            cuts, errors by place, delays
//! ```
//!
//! Promised: nothing of a run is seen outside of it, and nothing is left when
//! it ends, also when this process is killed: namespaces and mounts have no
//! name, so the kernel takes them back with their last user; processes of a
//! namespace are killed with it; files are removed by the reaper.
//!
//! Needed: root, `/dev/net/tun`, loop devices, `ip`, `mkfs.ext4`, `perl`.
//! [`available`] names the one that is missing.
//!
//! Not promised: that a cut without a [`faultdisk`] keeps a part of what was not
//! flushed. It loses all of it.

pub mod event_log;
pub mod faultdisk;
mod ioctl;
pub mod log_pipe;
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

/// Checks that this machine can have testbeds; the error says in one line why not.
/// Tried once in a process, for real.
pub fn available() -> Result<(), String> {
    static FOUND: OnceLock<Result<(), String>> = OnceLock::new();
    FOUND.get_or_init(|| apart(try_it)).clone()
}

/// Makes an attempt on a thread of its own: the caller keeps its namespaces.
fn apart(attempt: fn() -> Result<(), String>) -> Result<(), String> {
    let made = thread::spawn(attempt).join();
    made.unwrap_or_else(|_| Err("the attempt panicked".into()))
}

fn try_it() -> Result<(), String> {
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
