//! Finds the markers of files in data directories and in the bucket, without going through Weir.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};

use super::{Operator, TIMEOUT};
use crate::{chaos::histories::releases::File, harness::wait::eventually};

/// An occurrence of a marker.
pub(super) struct Found {
    pub(super) path: PathBuf,
    pub(super) offset: u64,
    pub(super) marker: String,
}

impl Operator {
    /// Returns a directory with a copy of each pack that is in the bucket.
    pub(super) fn download_packs(&self) -> Result<PathBuf> {
        let root = self.path("bucket");
        let dir = self.path("bucket/packs");
        fs::create_dir_all(&dir)?;
        // A collection may delete a pack between the listing and the download.
        eventually("a copy of the packs", TIMEOUT, || {
            let packs = self.bucket.list("packs/")?;
            for entry in fs::read_dir(&dir)? {
                let path = entry?.path();
                if !packs.iter().any(|(name, _)| root.join(name) == path) {
                    fs::remove_file(path)?;
                }
            }
            for (name, _) in packs.iter().filter(|(name, _)| !root.join(name).exists()) {
                fs::write(root.join(name), self.bucket.read(name)?)?;
            }
            Ok(())
        })?;
        Ok(dir)
    }
}

/// Searches a directory for the markers of some files. It runs `grep`, because unoptimised Rust
/// would take seconds.
pub(super) fn search(dir: &Path, files: impl IntoIterator<Item = File>) -> Result<Vec<Found>> {
    let markers: Vec<_> = files.into_iter().flat_map(File::markers).cloned().collect();
    if markers.is_empty() {
        return Ok(Vec::new());
    }
    let mut grep = Command::new("grep");
    grep.env("LC_ALL", "C");
    grep.args([
        "--recursive",
        "--text",
        "--fixed-strings",
        "--only-matching",
        "--byte-offset",
    ]);
    // The exit code is ignored: a running node removes files during the search.
    let output = grep.arg(markers.join("\n")).arg(dir).output()?;
    let parse = |line: &str| {
        let (rest, marker) = line.rsplit_once(':')?;
        let (path, offset) = rest.rsplit_once(':')?;
        Some(Found {
            path: path.into(),
            offset: offset.parse().ok()?,
            marker: marker.into(),
        })
    };
    let lines = String::from_utf8(output.stdout)?;
    let found = lines
        .lines()
        .map(|line| parse(line).with_context(|| format!("grep: {line}")));
    found.collect()
}
