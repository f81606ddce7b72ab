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

use anyhow::{Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::{
        archives::{
            CHUNK_ABOVE_BYTES, LIVES, SNAPSHOT_ENTRIES, configure, ensure_whole, fill, pack, unpack,
        },
        fleet::{Fleet, Options},
        program,
        support::one_node,
        wait::until,
    },
};

/// Only a test that hangs reaches these timeouts.
const TIMEOUT: Duration = Duration::from_secs(300);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// If this environment variable is set, the test writes a missing archive. The value is 1 for this
/// version's archive, or the name of a commit whose program is given as `WEIR_PROGRAM`.
const WRITE_VARIABLE: &str = "WEIR_WRITE_ARCHIVE";

/// The archives from before large blobs were stored as chunks.
const WITHOUT_CHUNKS: [&str; 3] = ["0.1.0.tar.gz", "0e6d51f.tar.gz", "1.0.0.tar.gz"];

/// Writes a data directory with the program under test, and returns its archive.
fn archive(trial: &Trial) -> Result<PathBuf> {
    let mut options = one_node(false);
    let snapshots = format!("raft.snapshot_entries={SNAPSHOT_ENTRIES}");
    let threshold = format!("api.chunk_above_bytes={CHUNK_ABOVE_BYTES}");
    options.settings.extend([snapshots, threshold]);
    let mut fleet = Fleet::on_loopback(trial, options)?;
    configure(&fleet)?;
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
    let has_chunks = !WITHOUT_CHUNKS.iter().any(|name| archive.ends_with(name));
    let chunked = ensure_whole(&fleet, node, has_chunks)?;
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
