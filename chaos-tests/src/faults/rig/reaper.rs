//! Removes a testbed's files when this process exits, even after a crash.

use std::{
    fs,
    path::Path,
    process::{Child, ChildStdin, Command, Stdio},
};

use anyhow::Result;
use std::os::unix::process::CommandExt;

/// A shell script that cleans up when its input closes, which happens however this process exits.
/// Paths are passed in the environment, because a trial kills processes that have its directory on
/// their command line.
const SCRIPT: &str = "cat >/dev/null
    for try in 1 2 3 4 5 6 7 8 9 10; do
        rmdir \"$REAPED_GROUPS\"/* \"$REAPED_GROUPS\" 2>/dev/null
        rm -rf -- \"$REAPED_DIR\" 2>/dev/null
        [ -e \"$REAPED_DIR\" ] || [ -e \"$REAPED_GROUPS\" ] || exit 0
        sleep 0.3
    done";

/// A cleanup process that briefly outlives this process.
pub(super) struct Reaper {
    child: Child,
    input: Option<ChildStdin>,
}

impl Reaper {
    /// Starts a process that later removes `dir`, and the control groups in `groups`.
    pub(super) fn new(dir: &Path, groups: &Path) -> Result<Reaper> {
        let mut child = Command::new("sh")
            .args(["-c", SCRIPT])
            .env("REAPED_DIR", fs::canonicalize(dir)?)
            .env("REAPED_GROUPS", groups)
            .current_dir("/")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            // The reaper must not receive signals for this process group.
            .process_group(0)
            .spawn()?;
        let input = child.stdin.take();
        Ok(Reaper { child, input })
    }

    /// Cancels the cleanup, so that all files are kept.
    pub(super) fn dismiss(&mut self) {
        let _ = self.child.kill();
    }
}

impl Drop for Reaper {
    fn drop(&mut self) {
        drop(self.input.take());
        let _ = self.child.wait();
    }
}
