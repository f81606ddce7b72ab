//! The switch from the old files to the verified new ones.
//!
//! The switch takes several renames, so `node.json` is first given a format that no version will
//! run with. Each step determines from the files whether it is already done, and is durable before
//! the next begins.

use std::{fs, io, path::Path};

use serde_json::json;

use super::{NEW, OLD, WORK, remove_tree, write_json};
use crate::data_dir::{BLOBS, BOOTS_FILE, IDENTITY_FILE, RAFT, STATE};

/// The value of `format` in `node.json` during the switch.
pub(super) const SWITCHING: u32 = 0;

#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    Begin,
    /// Moves an old file or directory to `migration/old`, if there is a new one.
    Retire(&'static str),
    /// Moves a new file or directory into place.
    Install(&'static str),
    Clean,
}

pub(super) fn steps() -> Vec<Step> {
    let mut steps = vec![Step::Begin];
    for name in [RAFT, STATE, BLOBS, BOOTS_FILE] {
        steps.extend([Step::Retire(name), Step::Install(name)]);
    }
    steps.extend([Step::Install(IDENTITY_FILE), Step::Clean]);
    steps
}

impl Step {
    pub(super) fn run(self, data: &Path) -> io::Result<()> {
        let work = data.join(WORK);
        let new = work.join(NEW);
        let old = work.join(OLD);
        let is_staged = |name| new.join(name).try_exists();
        match self {
            Self::Begin if is_staged(IDENTITY_FILE)? => {
                write_json(data, IDENTITY_FILE, &json!({ "format": SWITCHING }))
            }
            Self::Retire(name) if is_staged(name)? && data.join(name).try_exists()? => {
                rename(data, &old, name)
            }
            Self::Install(name) if is_staged(name)? => rename(&new, data, name),
            Self::Clean => remove_tree(&work),
            Self::Begin | Self::Retire(_) | Self::Install(_) => Ok(()),
        }
    }
}

fn rename(from: &Path, to: &Path, name: &str) -> io::Result<()> {
    fs::rename(from.join(name), to.join(name))?;
    fs::File::open(to)?.sync_all()?;
    fs::File::open(from)?.sync_all()
}
