//! Data directories that earlier versions wrote (`chaos-tests/data-directories`).
//!
//! Protects: a node opens the data directory of each version, and has all acknowledged data. The
//! archives never change, so the content that [`fill`] writes must not change either. A new kind of
//! content is checked only in the archives that have it. The CA keys in the archives belong to
//! clusters that were never used outside this test.

use std::{
    env, fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::{
        archives::{
            CHUNK_ABOVE_BYTES, LIVES, SNAPSHOT_ENTRIES, chunked_ref, content, pack, refs, unpack,
        },
        fleet::{Fleet, Options},
        program,
        support::{one_node, run_weir},
        wait::until,
    },
    workloads::{client::BlockingClient, load::content::Digest},
};
use weir_proto::reapi::{ActionResult, ExecutedActionMetadata};
use weir_state::ClusterVersion;

/// Only a test that hangs reaches these timeouts.
const TIMEOUT: Duration = Duration::from_secs(300);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// If this environment variable is set, the test writes a missing archive. The value is 1 for this
/// version's archive, or the name of a commit whose program is given as `WEIR_PROGRAM`.
const WRITE_VARIABLE: &str = "WEIR_WRITE_ARCHIVE";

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

/// Writes a data directory with the program under test, and returns its archive.
fn archive(trial: &Trial) -> Result<PathBuf> {
    let mut options = one_node(false);
    let snapshots = format!("raft.snapshot_entries={SNAPSHOT_ENTRIES}");
    let threshold = format!("api.chunk_above_bytes={CHUNK_ABOVE_BYTES}");
    options.settings.extend([snapshots, threshold]);
    let mut fleet = Fleet::on_loopback(trial, options)?;
    let rules = trial.dir().join("access.toml");
    fs::write(&rules, ACCESS)?;
    run_weir(&fleet, 0, &["access", "set", &rules.to_string_lossy()])?;
    fleet.set("lease=7h")?;
    fleet.set_retention(RETENTION)?;
    let [stopped, killed] = LIVES;
    fill(&fleet, stopped)?;
    let data = fleet.node(0).data();
    until("a snapshot of refs", COMMAND_TIMEOUT, || {
        Ok(fs::read_dir(data.join("raft/snapshots"))?.next())
    })??;
    if env::var_os(WRITE_VARIABLE).is_some() {
        // The one large file cannot save this much, so records in segments are compressed too.
        fleet.wait_saved(0, CHUNK_ABOVE_BYTES as u64)?;
        fleet.wait_compressed()?;
    }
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
    let (uri, blob) = chunked_ref(life);
    client.push(&uri, client.write(blob)?)?;
    let (action, result) = result(life);
    client.store_result(action, result)?;
    client.put_value(life, content(life, 100_000))?;
    let uri = format!("urn:formats:{life}:0");
    run_weir(fleet, 0, &["ref", "pin", &uri, "--note", "a release"]).map(drop)
}

/// Starts a node on an archive, and checks everything that [`archive`] has written.
fn check(trial: &Trial, archive: &Path) -> Result<()> {
    trial.step(archive.display());
    let options = Options {
        nodes: 0,
        directory: "readers",
        ..Options::plain()
    };
    let mut fleet = Fleet::on_loopback(trial, options)?;
    let node = fleet.make()?;
    let data = fleet.node(node).data();
    unpack(trial, archive, &data)?;
    fleet.weir(node, &["fsck", &data.to_string_lossy()], COMMAND_TIMEOUT)?;
    fleet.start_node(node)?;
    let client = BlockingClient::of(fleet.node(node))?;
    until("the node to accept pushes", COMMAND_TIMEOUT, || {
        let blob = client.upload(content("new", 100));
        Ok(blob.and_then(|blob| client.push("urn:new", blob)).ok())
    })?;
    let version = fleet.status(node)?["cluster_version"].as_u64();
    let has_chunks = version.context("no cluster version")? >= ClusterVersion::CHUNKING.0.into();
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
        let output = run_weir(&fleet, node, words)?;
        ensure!(output.contains(expected), "weir {words:?}: {output}");
    }
    // The node would wait for this client's connection before it stops.
    drop(client);
    fleet.stop(node)?;
    fleet.ensure_chunked(&[node], &chunked)
}

/// Returns the directory with the archives of earlier versions.
fn recorded_archives() -> PathBuf {
    program::workspace().join("chaos-tests/data-directories")
}

mod slow {
    use super::*;

    /// Each archive has its own trial, so that the timeout need not grow with every release.
    #[test]
    #[ignore = "slow"]
    fn data_directories_of_all_versions_are_opened() -> Result<()> {
        Trial::run("formats", TIMEOUT, |trial| {
            let directory = recorded_archives();
            let own = directory.join(format!("{}.tar.gz", env!("CARGO_PKG_VERSION")));
            let fresh = archive(trial)?;
            let wanted = env::var(WRITE_VARIABLE).map(|name| match &*name {
                "1" => own.clone(),
                commit => directory.join(format!("{commit}.tar.gz")),
            });
            if let Some(file) = wanted.ok().filter(|file| !file.exists()) {
                fs::copy(&fresh, file)?;
            }
            ensure!(
                own.exists(),
                "this version has no archive: run this test with {WRITE_VARIABLE}=1, and commit {}",
                own.display()
            );
            check(trial, &fresh)
        });
        for entry in fs::read_dir(recorded_archives())? {
            let path = entry?.path();
            if path.is_file() {
                Trial::run("formats", TIMEOUT, move |trial| check(trial, &path));
            }
        }
        Ok(())
    }
}
