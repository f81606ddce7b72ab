//! Archived data directories (`chaos-tests/data-directories`), and the content that they hold.
//!
//! Archives never change, so this content must not change either.

use std::{fs, path::Path, process::Command, time::Duration};

use anyhow::{Result, ensure};
use bytes::Bytes;
use weir_proto::reapi::{ActionResult, ExecutedActionMetadata};

use crate::{
    Trial,
    harness::{
        fleet::Fleet,
        process::run,
        support::{run_weir, write_file},
        wait::until,
    },
    workloads::{client::BlockingClient, load::content::Digest},
};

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
pub(crate) fn chunked_ref(life: &str) -> (String, Bytes) {
    let uri = format!("urn:formats:{life}:chunked");
    let blob = content(&uri, 5 << 19);
    (uri, blob)
}

const ACCESS: &str = "[[rule]]\nwho = \"anyone\"\nmay = \"push\"\n";
const RETENTION: &str = "[[rule]]\nname = \"releases\"\nkeep_last = 3\n";

/// Returns the action and the result that are stored during one of the node's [`LIVES`].
fn result(life: &str) -> (Digest, ActionResult) {
    let result = ActionResult {
        stdout_raw: content(life, 100),
        execution_metadata: Some(ExecutedActionMetadata::default()),
        ..ActionResult::default()
    };
    (Digest::of(life.as_bytes()), result)
}

/// Sets the rules and the setting that an archive has.
pub fn configure(fleet: &Fleet) -> Result<()> {
    let rules = write_file(fleet.trial(), "access.toml", ACCESS)?;
    run_weir(fleet, 0, &["access", "set", &rules])?;
    fleet.set("lease=7h")?;
    fleet.set_retention(RETENTION)
}

/// Writes the refs, the result, the value and the pin of one run through the first node.
pub fn fill(fleet: &Fleet, life: &str) -> Result<()> {
    let client = BlockingClient::of(fleet.node(0))?;
    for (uri, blob) in refs(life) {
        client.push(&uri, client.upload(blob)?)?;
    }
    let (uri, blob) = chunked_ref(life);
    client.push(&uri, client.write(blob)?)?;
    let (action, result) = result(life);
    client.store_result(action, result)?;
    client.put_value(life, content(life, 100_000))?;
    let uri = format!("urn:formats:{life}:0");
    run_weir(fleet, 0, &["ref", "pin", &uri, "--note", "a release"]).map(drop)
}

/// Waits until a node accepts pushes, and fails unless it has all that [`configure`] and [`fill`]
/// have written. Returns the large blobs, which only an archive with chunks has.
pub fn ensure_whole(fleet: &Fleet, node: usize, has_chunks: bool) -> Result<Vec<Digest>> {
    let client = BlockingClient::of(fleet.node(node))?;
    until("the node to accept pushes", COMMAND_TIMEOUT, || {
        let blob = client.upload(content("new", 100));
        Ok(blob.and_then(|blob| client.push("urn:new", blob)).ok())
    })?;
    let mut chunked = Vec::new();
    for (uri, blob) in LIVES.map(chunked_ref).into_iter().filter(|_| has_chunks) {
        ensure!(client.download(client.fetch(&uri)?)? == blob, "{uri}");
        chunked.push(Digest::of(&blob));
    }
    for life in LIVES {
        for (uri, blob) in refs(life) {
            ensure!(client.read(client.fetch(&uri)?)? == blob, "{uri}");
        }
        let (action, result) = result(life);
        ensure!(client.result(action)? == Some(result), "result {life}");
        let value = client.get_value(life)?;
        ensure!(value == content(life, 100_000), "value {life}");
    }
    for (words, expected) in [
        (&["settings"][..], "7h"),
        (&["access"], ACCESS.trim()),
        (&["retention"], RETENTION.trim()),
        (&["ref", "show", "urn:formats:stopped:0"], "a release"),
        (&["ref", "show", "urn:formats:killed:0"], "a release"),
    ] {
        let output = run_weir(fleet, node, words)?;
        ensure!(output.contains(expected), "weir {words:?}: {output}");
    }
    Ok(chunked)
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
