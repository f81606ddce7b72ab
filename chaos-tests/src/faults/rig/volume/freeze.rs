//! Frozen volumes, whose writes block without an error, and snapshots of volumes in use.

use std::{
    io::{BufRead, BufReader},
    os::unix::process::CommandExt,
    path::Path,
    process::{Child, Command, Stdio},
};

use anyhow::{Context, Result, ensure};

use super::{Volume, copy};
use crate::harness::tools::require;

/// Freezes a mount until the script's input closes. A process that writes to a frozen file system
/// cannot be killed, so the thaw must not depend on a clean exit of this process. The path is
/// passed in the environment, because a trial kills processes that have its directory on their
/// command line.
const SCRIPT: &str = "cd \"$MOUNT\" && mountpoint -q . && \"$FSFREEZE\" --freeze . || exit
    trap '' PIPE
    echo frozen
    cat >/dev/null
    \"$FSFREEZE\" --unfreeze .";

/// Keeps a volume frozen until it is dropped.
pub struct Frozen(Child);

impl Volume {
    /// Blocks all writes to the volume, as a hung disk does.
    pub fn freeze(&self) -> Result<Frozen> {
        self.ensure_mounted()?;
        let mut shell = Command::new("sh");
        shell
            .args(["-c", SCRIPT])
            .env("MOUNT", &self.mount)
            .env("FSFREEZE", require("fsfreeze", "util-linux")?)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            // The script must not receive signals for this process group.
            .process_group(0);
        let mut frozen = Frozen(self.namespace.run(move || shell.spawn())??);
        let output = frozen.0.stdout.take().context("the output is piped")?;
        let mut line = String::new();
        BufReader::new(output).read_line(&mut line)?;
        let mount = self.mount.display();
        ensure!(line == "frozen\n", "{mount} cannot be frozen");
        Ok(frozen)
    }

    /// Copies the image while the volume is in use, as a storage platform takes a snapshot.
    pub(crate) fn snapshot_to(&self, file: &Path) -> Result<()> {
        let _frozen = self.freeze()?;
        copy(&self.namespace, &self.image, file)
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        // `wait` closes the script's input first. It fails only if the child was already reaped.
        let _ = self.0.wait();
    }
}
