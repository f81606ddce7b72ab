//! Archived data directories (`chaos-tests/data-directories`), and the content that they hold.
//!
//! Archives never change, so this content must not change either.

use std::{fs, path::Path, process::Command, time::Duration};

use anyhow::Result;
use bytes::Bytes;

use crate::{Trial, harness::process::run};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// Number of refs that each of the node's two runs pushes. It exceeds [`SNAPSHOT_ENTRIES`].
const REFS: usize = 30;

/// `raft.snapshot_entries` of the node that wrote an archive.
pub const SNAPSHOT_ENTRIES: usize = 20;

/// The node's runs, named by how they ended. A clean stop leaves a checkpoint, and `kill -9` leaves
/// the tails of the logs.
pub const LIVES: [&str; 2] = ["stopped", "killed"];

/// Returns bytes that compress well, so that an archive is small.
pub fn content(name: &str, len: usize) -> Bytes {
    name.bytes().cycle().take(len).collect()
}

/// Returns the URI and blob of each ref of one run. The first blob is large enough to be stored in
/// its own file.
pub fn refs(life: &str) -> impl Iterator<Item = (String, Bytes)> {
    (0..REFS).map(move |number| {
        let uri = format!("urn:formats:{life}:{number}");
        let len = if number == 0 { 3 << 19 } else { number * 100 };
        let blob = content(&uri, len);
        (uri, blob)
    })
}

/// `api.chunk_above_bytes` of the node that wrote an archive, from cluster version 7 on.
pub const CHUNK_ABOVE_BYTES: usize = 2 << 20;

/// Returns the URI and blob of the chunked ref of one run, from cluster version 7 on.
pub fn chunked_ref(life: &str) -> (String, Bytes) {
    let uri = format!("urn:formats:{life}:chunked");
    let blob = content(&uri, 5 << 19);
    (uri, blob)
}

/// Archives a data directory.
pub fn pack(trial: &Trial, data: &Path, archive: &Path) -> Result<()> {
    tar(trial, data, archive, &["--create", "--sparse", "."])
}

/// Extracts an archive as a data directory.
pub fn unpack(trial: &Trial, archive: &Path, data: &Path) -> Result<()> {
    fs::create_dir_all(data)?;
    tar(trial, data, archive, &["--extract", "--no-same-owner"])
}

fn tar(trial: &Trial, dir: &Path, archive: &Path, words: &[&str]) -> Result<()> {
    let mut tar = Command::new("tar");
    tar.current_dir(dir).arg("--gzip").arg("--file");
    tar.arg(archive).args(words);
    let log = trial.dir().join("tar.log");
    run(trial, "tar", tar, &log, COMMAND_TIMEOUT).map(drop)
}
