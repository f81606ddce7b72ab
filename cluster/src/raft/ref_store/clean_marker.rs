//! Clean-shutdown marker of the rows: which database is current, and whether it can
//! be trusted.
//!
//! sled finds its rows whole after a process was killed, since the kernel keeps
//! what was written. It promises nothing after the machine lost power, as it
//! never syncs, and damage that it meets may end the process (a panic always
//! does). A small file beside the rows therefore names the current
//! database, and how it was closed:
//!
//! ```text
//!   opening FOLDER BOOT TRIES   so many openings in a row began and did not end
//!   open FOLDER BOOT            in use since the boot named BOOT
//!   closed FOLDER               synced whole, nothing written since
//! ```
//!
//! Rows are trusted if they were closed, or if this boot had them open. An
//! opening that did not end may have been ended by damage, or from outside, as it
//! reads all of sled: it is tried once more. The tempting alternative, to catch the
//! panic, finds only damage that sled itself notices.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use weir_core::disk::{RealDisk, replace_file};

/// A new layout of the rows takes a new name here: each version then finds no rows of the other,
/// and makes its own from the snapshot.
const NAME: &str = "current";

/// Openings in a row that may end the process before the rows are made anew.
const ATTEMPTS_LIMIT: u32 = 2;

/// The marker file of a directory, as seen in one boot of the machine.
#[derive(Clone)]
pub(crate) struct CleanMarker {
    dir: PathBuf,
    boot: String,
}

/// Content of a marker, judged by this boot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct MarkerState {
    /// Directory of the current database.
    pub(crate) folder: String,
    /// Reason why the rows cannot be trusted; none if they can.
    pub(crate) distrust: Option<&'static str>,
    /// Openings in a row that did not end.
    attempts: u32,
}

impl CleanMarker {
    /// The marker of a directory that exists.
    pub(crate) fn new(dir: &Path) -> Self {
        // Without a boot id no boot counts as the same as another.
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        Self::of_boot(dir, boot.trim())
    }

    fn of_boot(dir: &Path, boot: &str) -> Self {
        Self {
            dir: dir.to_owned(),
            boot: boot.to_owned(),
        }
    }

    /// Reads the marker; none if there is none that can be read.
    pub(crate) fn read(&self) -> io::Result<Option<MarkerState>> {
        let marker = match fs::read_to_string(self.dir.join(NAME)) {
            Ok(marker) => marker,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => return Ok(None),
            Err(error) => return Err(error),
        };
        let words: Vec<_> = marker.split(' ').collect();
        let (folder, boot, attempts) = match words[..] {
            ["closed", folder] => (folder, &*self.boot, 0),
            ["open", folder, boot] => (folder, boot, 0),
            // Not written by us if it is no number.
            ["opening", folder, boot, attempts] => {
                (folder, boot, attempts.parse().unwrap_or(u32::MAX))
            }
            _ => return Ok(None),
        };
        let distrust = if words[0] != "closed" && (boot != self.boot || boot.is_empty()) {
            Some("the machine lost power while it was in use")
        } else if attempts >= ATTEMPTS_LIMIT {
            Some("the process exited each time it was opened")
        } else {
            None
        };
        let folder = folder.to_owned();
        Ok(Some(MarkerState {
            folder,
            distrust,
            attempts,
        }))
    }

    /// Marks the rows as being opened, once more than in `state`.
    pub(crate) fn set_opening(&self, state: &MarkerState) -> io::Result<()> {
        let (folder, attempts) = (&state.folder, state.attempts.saturating_add(1));
        self.set(&format!("opening {folder} {} {attempts}", self.boot))
    }

    pub(crate) fn set_open(&self, folder: &str) -> io::Result<()> {
        self.set(&format!("open {folder} {}", self.boot))
    }

    pub(crate) fn set_closed(&self, folder: &str) -> io::Result<()> {
        self.set(&format!("closed {folder}"))
    }

    /// Writes the marker, durably: one that lags behind would be wrong.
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
            assert_eq!(state.folder, "rows-1");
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
