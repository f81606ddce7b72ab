//! Data directories that earlier versions wrote (`chaos-tests/data-directories`).
//!
//! Protects: a node opens what each of them left behind, and has all that was acknowledged.
//! Archives are never changed, so neither is the content that [`fill`] writes: a new kind of
//! content is checked only in the archives that have it. The CA keys in them are of clusters that
//! never served anybody.

mod format1;

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Result, ensure};
use bytes::Bytes;
use weir_chaos_tests::{
    Trial,
    client::BlockingClient,
    fleet::{Fleet, Options},
    load::content::Digest,
    process::run,
    program,
    wait::until,
};
use weir_proto::reapi::{ActionResult, ExecutedActionMetadata};

use crate::{support::ask, tls::one_node};

/// Bounds for a hang.
const LIMIT: Duration = Duration::from_secs(300);
const COMMAND_LIMIT: Duration = Duration::from_secs(60);

/// Environment variable that has an archive written, if there is none yet: 1 for that of this
/// version, or the name of a commit whose program is given as `WEIR_PROGRAM`.
const WRITE_VARIABLE: &str = "WEIR_WRITE_ARCHIVE";

/// Refs of each of the node's two lives: more than [`SNAPSHOT_ENTRIES`].
const REFS: usize = 30;
const SNAPSHOT_ENTRIES: usize = 20;

/// Runs of the node, by their ends: a stop leaves a checkpoint, `kill -9` the tails of the logs.
const LIVES: [&str; 2] = ["stopped", "killed"];

const ACCESS: &str = "[[rule]]\nwho = \"anyone\"\nmay = \"push\"\n";
const RETENTION: &str = "[[rule]]\nname = \"releases\"\nkeep_last = 3\n";

#[test]
fn data_directories_of_all_versions_are_opened() {
    Trial::run("formats", LIMIT, |trial| {
        let folder = program::workspace().join("chaos-tests/data-directories");
        let own = folder.join(format!("{}.tar.gz", env!("CARGO_PKG_VERSION")));
        let fresh = archive(trial)?;
        let wanted = env::var(WRITE_VARIABLE).map(|name| match &*name {
            "1" => own.clone(),
            commit => folder.join(format!("{commit}.tar.gz")),
        });
        if let Some(file) = wanted.ok().filter(|file| !file.exists()) {
            fs::copy(&fresh, file)?;
        }
        ensure!(
            own.exists(),
            "this version has no archive: run this test with {WRITE_VARIABLE}=1, and commit {}",
            own.display()
        );
        let options = Options {
            nodes: 0,
            folder: "readers",
            ..Options::plain()
        };
        let mut readers = Fleet::on_loopback(trial, options)?;
        check(&mut readers, &fresh)?;
        for entry in fs::read_dir(&folder)? {
            let path = entry?.path();
            if path.is_file() {
                check(&mut readers, &path)?;
            }
        }
        Ok(())
    });
}

/// Bytes that compress well, so that an archive is small.
fn content(name: &str, len: usize) -> Bytes {
    name.bytes().cycle().take(len).collect()
}

/// URI and blob of each ref of a life. The first blob is large enough for a file of its own.
fn refs(life: &str) -> impl Iterator<Item = (String, Bytes)> {
    (0..REFS).map(move |number| {
        let uri = format!("urn:formats:{life}:{number}");
        let len = if number == 0 { 3 << 19 } else { number * 100 };
        let blob = content(&uri, len);
        (uri, blob)
    })
}

/// Action and result of a life.
fn result(life: &str) -> (Digest, ActionResult) {
    let result = ActionResult {
        stdout_raw: content(life, 100),
        execution_metadata: Some(ExecutedActionMetadata::default()),
        ..ActionResult::default()
    };
    (Digest::of(life.as_bytes()), result)
}

/// Writes a data directory with the present program, and returns its archive.
fn archive(trial: &Trial) -> Result<PathBuf> {
    let mut options = one_node(false);
    let snapshots = format!("raft.snapshot_entries={SNAPSHOT_ENTRIES}");
    options.settings.push(snapshots);
    let mut fleet = Fleet::on_loopback(trial, options)?;
    let rules = trial.dir().join("access.toml");
    fs::write(&rules, ACCESS)?;
    ask(&fleet, 0, &["access", "set", &rules.to_string_lossy()])?;
    fleet.set("lease=7h")?;
    fleet.set_retention(RETENTION)?;
    let [stopped, killed] = LIVES;
    fill(&fleet, stopped)?;
    let data = fleet.node(0).data();
    until("a snapshot of refs", COMMAND_LIMIT, || {
        Ok(fs::read_dir(data.join("raft/snapshots"))?.next())
    })??;
    fleet.stop(0)?;
    fleet.start_all(&[0])?;
    fill(&fleet, killed)?;
    fleet.kill(0);
    let archive = trial.dir().join("data.tar.gz");
    pack(trial, &data, &archive)?;
    Ok(archive)
}

fn fill(fleet: &Fleet, life: &str) -> Result<()> {
    let client = BlockingClient::of(fleet.node(0))?;
    for (uri, blob) in refs(life) {
        client.push(&uri, client.upload(blob)?)?;
    }
    let (action, result) = result(life);
    client.store_result(action, result)?;
    client.put_value(life, content(life, 100_000))?;
    let uri = format!("urn:formats:{life}:0");
    ask(fleet, 0, &["ref", "pin", &uri, "--note", "a release"]).map(drop)
}

/// Starts a node on an archive, and checks all that [`archive`] has written.
fn check(fleet: &mut Fleet, archive: &Path) -> Result<()> {
    fleet.trial().step(archive.display());
    let node = fleet.make()?;
    let data = fleet.node(node).data();
    unpack(fleet.trial(), archive, &data)?;
    fleet.weir(node, &["fsck", &data.to_string_lossy()], COMMAND_LIMIT)?;
    fleet.start_node(node)?;
    let client = BlockingClient::of(fleet.node(node))?;
    until("the node to take pushes", COMMAND_LIMIT, || {
        let blob = client.upload(content("new", 100));
        Ok(blob.and_then(|blob| client.push("urn:new", blob)).ok())
    })?;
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
        let said = ask(fleet, node, words)?;
        ensure!(said.contains(expected), "weir {words:?}: {said}");
    }
    // A stop would wait for its connection.
    drop(client);
    fleet.stop(node)
}

fn pack(trial: &Trial, data: &Path, archive: &Path) -> Result<()> {
    tar(trial, data, archive, &["--create", "--sparse", "."])
}

fn unpack(trial: &Trial, archive: &Path, data: &Path) -> Result<()> {
    fs::create_dir_all(data)?;
    tar(trial, data, archive, &["--extract", "--no-same-owner"])
}

fn tar(trial: &Trial, folder: &Path, archive: &Path, words: &[&str]) -> Result<()> {
    let mut tar = Command::new("tar");
    tar.current_dir(folder).arg("--gzip").arg("--file");
    tar.arg(archive).args(words);
    let log = trial.dir().join("tar.log");
    run(trial, "tar", tar, &log, COMMAND_LIMIT).map(drop)
}
