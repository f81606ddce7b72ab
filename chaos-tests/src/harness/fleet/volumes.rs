//! Offline checks of the volumes of stopped nodes: their blobs, as `weir fsck` lists
//! them, and files that uploads left behind.

use std::{fs, io, path::PathBuf, time::Duration};

use anyhow::{Context, Result, anyhow};
use serde::Deserialize;

use super::Fleet;
use crate::workloads::load::content::Digest;

/// Timeout for reading a whole volume with a debug build.
const READ_TIMEOUT: Duration = Duration::from_secs(120);

/// Directory of unfinished uploads of large blobs, relative to a data directory.
const UPLOADS_DIR: &str = "blobs/tmp";

/// A row of `weir fsck --list --json`.
#[derive(Deserialize)]
struct Row {
    hash: String,
    size: u64,
}

#[derive(Deserialize)]
struct Listing {
    blobs: Vec<Row>,
}

impl Fleet {
    /// Fails if `weir fsck` finds damage on the volumes of these stopped nodes. Nodes that the test
    /// has deliberately corrupted are exempt.
    pub fn fsck(&self, numbers: &[usize]) -> Result<()> {
        self.read_volumes(numbers, &[]).map(drop)
    }

    /// Like [`fsck`](Self::fsck), and returns the blobs of each node.
    pub fn blobs(&self, numbers: &[usize]) -> Result<Vec<Vec<Digest>>> {
        let listings = self.read_volumes(numbers, &["--list", "--json"])?;
        listings.iter().map(|text| parse_listing(text)).collect()
    }

    /// Returns the files of unfinished uploads on these nodes. A node that is running or was killed
    /// may legitimately have some.
    pub fn unfinished(&self, numbers: &[usize]) -> Result<Vec<PathBuf>> {
        let mut files = Vec::new();
        for number in numbers {
            let directory = self.node(*number).data_outside().join(UPLOADS_DIR);
            let read = || -> io::Result<Vec<PathBuf>> {
                let entries = fs::read_dir(&directory)?;
                entries.map(|entry| Ok(entry?.path())).collect()
            };
            files.extend(read().with_context(|| format!("cannot list {}", directory.display()))?);
        }
        Ok(files)
    }

    /// Runs `weir fsck` on the volume of each node, and returns what it prints.
    fn read_volumes(&self, numbers: &[usize], options: &[&str]) -> Result<Vec<String>> {
        let begun = numbers.iter().map(|number| {
            let data = self.node(*number).data().display().to_string();
            let words = [&["fsck", &data], options].concat();
            Ok((*number, self.spawn_weir(*number, &words)?))
        });
        // Start all commands before waiting for any, so that they run in parallel.
        let begun: Vec<_> = begun.collect::<Result<_>>()?;
        let texts = begun.into_iter().map(|(number, begun)| {
            let node = self.node(number);
            let (status, text) = begun.end(READ_TIMEOUT)?;
            if status.success() || node.is_rotten {
                Ok(text)
            } else {
                Err(anyhow!("the volume of {}: {status}: {text}", node.name))
            }
        });
        texts.collect()
    }
}

fn parse_listing(text: &str) -> Result<Vec<Digest>> {
    let listing: Listing = serde_json::from_str(text).context("invalid blob listing")?;
    let name = |row: &Row| {
        let name = Digest::parse(&row.hash, row.size);
        name.with_context(|| format!("invalid digest: {}", row.hash))
    };
    listing.blobs.iter().map(name).collect()
}
