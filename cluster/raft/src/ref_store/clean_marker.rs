//! The ref store's clean-shutdown marker, which records which database is current and whether it
//! can be trusted.
//!
//! sled's data is intact after a process is killed, because the kernel retains what was written.
//! After a power failure it guarantees nothing, because it never syncs, and any corruption that it
//! encounters may end the process (a panic always does). A small file next to the databases
//! therefore names the current one, and records how it was closed:
//!
//! ```text
//!   opening DIR BOOT TRIES   this many consecutive attempts to open it did not finish
//!   open DIR BOOT            in use since the boot with the id BOOT
//!   closed DIR               fully synced, and not written since
//! ```
//!
//! A database is trusted if it was closed, or if it was opened during the current boot. An
//! unfinished attempt to open it may have been ended by corruption, but also by a signal, since
//! opening reads all of sled's data. So it is retried once. The tempting alternative, catching the
//! panic, only finds corruption that sled itself notices.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use weir_core::disk::{RealDisk, replace_file};

/// File name of the marker. A new ref store layout must use a new name. Each version then ignores
/// the other's database, and builds its own from the snapshot.
const NAME: &str = "current";

/// Number of consecutive unfinished attempts to open a database after which it is rebuilt.
const ATTEMPTS_LIMIT: u32 = 2;

/// The marker file of a state directory, together with the machine's current boot id.
#[derive(Clone)]
pub(crate) struct CleanMarker {
    dir: PathBuf,
    boot: String,
}

/// The contents of a marker file, evaluated against the current boot id.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct MarkerState {
    /// Directory name of the current database.
    pub(crate) dir_name: String,
    /// The reason why the database cannot be trusted, or `None` if it can.
    pub(crate) distrust: Option<&'static str>,
    /// `true` if the database was fully synced, and not written since.
    pub(crate) is_closed: bool,
    /// Number of consecutive attempts to open the database that did not finish.
    attempts: u32,
}

impl CleanMarker {
    /// Returns the marker for `dir`, which must exist.
    pub(crate) fn new(dir: &Path) -> Self {
        // Without a boot id, every start is treated as if the machine had rebooted.
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        Self::of_boot(dir, boot.trim())
    }

    fn of_boot(dir: &Path, boot: &str) -> Self {
        Self {
            dir: dir.to_owned(),
            boot: boot.to_owned(),
        }
    }

    /// Reads the marker. Returns `None` if it is missing or malformed.
    pub(crate) fn read(&self) -> io::Result<Option<MarkerState>> {
        let marker = match fs::read_to_string(self.dir.join(NAME)) {
            Ok(marker) => marker,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => return Ok(None),
            Err(error) => return Err(error),
        };
        let words: Vec<_> = marker.split(' ').collect();
        let (dir_name, boot, attempts) = match words[..] {
            ["closed", dir_name] => (dir_name, &*self.boot, 0),
            ["open", dir_name, boot] => (dir_name, boot, 0),
            // A count that is not a number was not written by Weir, so it causes a rebuild.
            ["opening", dir_name, boot, attempts] => {
                (dir_name, boot, attempts.parse().unwrap_or(u32::MAX))
            }
            _ => return Ok(None),
        };
        let is_closed = words[0] == "closed";
        let distrust = if !is_closed && (boot != self.boot || boot.is_empty()) {
            Some("the machine lost power while it was in use")
        } else if attempts >= ATTEMPTS_LIMIT {
            Some("the process exited during each attempt to open it")
        } else {
            None
        };
        let dir_name = dir_name.to_owned();
        Ok(Some(MarkerState {
            dir_name,
            distrust,
            is_closed,
            attempts,
        }))
    }

    /// Marks the database as being opened, with an attempt count one higher than in `state`.
    pub(crate) fn set_opening(&self, state: &MarkerState) -> io::Result<()> {
        let dir_name = &state.dir_name;
        let attempts = state.attempts.saturating_add(1);
        self.set(&format!("opening {dir_name} {} {attempts}", self.boot))
    }

    pub(crate) fn set_open(&self, dir_name: &str) -> io::Result<()> {
        self.set(&format!("open {dir_name} {}", self.boot))
    }

    pub(crate) fn set_closed(&self, dir_name: &str) -> io::Result<()> {
        self.set(&format!("closed {dir_name}"))
    }

    /// Writes the marker durably, because a stale marker could make a damaged database look clean.
    fn set(&self, marker: &str) -> io::Result<()> {
        replace_file(
            &RealDisk::new(&self.dir),
            Path::new(NAME),
            marker.as_bytes(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_believed_when_closed_or_open_in_this_boot() {
        let dir = tempfile::tempdir().unwrap();
        let marker = CleanMarker::of_boot(dir.path(), "one");
        let next_boot = CleanMarker::of_boot(dir.path(), "two");
        let nameless = CleanMarker::of_boot(dir.path(), "");
        let is_trusted = |marker: &CleanMarker| {
            let state = marker
                .read()
                .unwrap()
                .expect("nothing says how it was left");
            assert_eq!(state.dir_name, "rows-1");
            state.distrust.is_none()
        };
        assert_eq!(marker.read().unwrap(), None, "no mark at all");
        marker.set_open("rows-1").unwrap();
        for (attempts, may_go_on) in [(1, true), (2, false)] {
            marker
                .set_opening(&marker.read().unwrap().unwrap())
                .unwrap();
            assert_eq!(
                is_trusted(&marker),
                may_go_on,
                "{attempts} openings did not end"
            );
            assert!(!is_trusted(&next_boot), "power was lost");
        }
        marker.set_open("rows-1").unwrap();
        assert!(is_trusted(&marker), "only the process ended");
        assert!(!is_trusted(&next_boot), "power was lost");
        nameless.set_open("rows-1").unwrap();
        assert!(!is_trusted(&nameless), "perhaps power was lost");
        marker.set_closed("rows-1").unwrap();
        for marker in [marker, next_boot, nameless] {
            assert!(is_trusted(&marker), "closed");
        }
    }
}
