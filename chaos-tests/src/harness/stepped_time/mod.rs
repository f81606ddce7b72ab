//! Time that passes in steps of hours to months, for unmodified `weir` processes.
//!
//! A preloaded library adds the skipped time to their wall clock and their monotonic clock. A step
//! is therefore uptime for a running node, and downtime for a stopped one. Like a pause of all
//! machines, it also ends calls in flight, and often causes an election.
//!
//! Real S3 servers and CAs reject clients whose clocks are far ahead, so this module provides a
//! small S3 server and a small CA that use the stepped time.

mod acme_ca;
mod bucket;
mod server;

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    path::PathBuf,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::{Duration, SystemTime},
};

use anyhow::Result;

pub(crate) use self::acme_ca::AcmeCa;
pub use self::bucket::{MemoryBucket, Traffic};
use crate::{
    Trial,
    harness::{process::run, tools::require},
};

pub const HOUR: Duration = Duration::from_secs(3_600);
pub const DAY: Duration = Duration::from_secs(86_400);

/// Offset of the byte in the shared file that selects one of the two numbers before it.
const SELECTOR: u64 = 16;

const COMPILE_TIMEOUT: Duration = Duration::from_secs(120);

/// The clock of a group of processes. Clones share it.
#[derive(Clone, Debug)]
pub struct SteppedTime {
    directory: PathBuf,
    skipped_seconds: Arc<AtomicU64>,
}

impl SteppedTime {
    /// Compiles the library, and starts at the real time.
    pub fn new(trial: &Trial) -> Result<Self> {
        let directory = tempfile::tempdir_in(trial.dir())?.keep();
        fs::write(directory.join("preload.c"), include_str!("preload.c"))?;
        fs::write(directory.join("seconds"), [0; SELECTOR as usize + 1])?;
        let mut cc = Command::new(require("cc", "gcc")?);
        cc.current_dir(&directory)
            .args(["-O2", "-Wall", "-Werror", "-shared", "-fPIC"]);
        cc.args(["-o", "preload.so", "preload.c", "-ldl"]);
        run(trial, "cc", cc, &directory.join("cc.log"), COMPILE_TIMEOUT)?;
        Ok(Self {
            directory,
            skipped_seconds: Arc::default(),
        })
    }

    pub fn skip(&self, duration: Duration) -> Result<()> {
        let seconds =
            self.skipped_seconds.fetch_add(duration.as_secs(), SeqCst) + duration.as_secs();
        let file = File::options()
            .read(true)
            .write(true)
            .open(self.directory.join("seconds"))?;
        let mut slot = [0];
        file.read_exact_at(&mut slot, SELECTOR)?;
        slot[0] ^= 1;
        file.write_all_at(&seconds.to_ne_bytes(), 8 * u64::from(slot[0]))?;
        Ok(file.write_all_at(&slot, SELECTOR)?)
    }

    #[must_use]
    pub fn now(&self) -> SystemTime {
        SystemTime::now() + Duration::from_secs(self.skipped_seconds.load(SeqCst))
    }

    /// Makes a command run on this clock.
    pub(crate) fn apply_to(&self, command: &mut Command) {
        command.env("LD_PRELOAD", self.directory.join("preload.so"));
        command.env("STEPPED_TIME_FILE", self.directory.join("seconds"));
    }
}
