//! Buckets that earlier releases wrote (`chaos-tests/data-directories/buckets`).
//!
//! Protects: a cluster that is restored from any of them serves every byte and continues the
//! archive. Recordings never change, so the content of [`releases`] must not change either.

use std::{
    env, fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::{
        archives::{CHUNK_ABOVE_BYTES, content, pack, unpack},
        fleet::{Fleet, Options},
        object_storage::ObjectStorage,
        program,
        support::{ensure_contains, one_node, run_weir},
        wait::until,
    },
    workloads::{client::BlockingClient, synthetic_artifact::SyntheticArtifact},
};

use super::weir_with_bucket;

/// Timeouts that only a hang reaches.
const TIMEOUT: Duration = Duration::from_secs(900);
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// Environment variable with the name of a recording to write if it does not exist. Use the version
/// of the program under test as the name. `WEIR_PROGRAM` can select that program.
const WRITE_VARIABLE: &str = "WEIR_WRITE_BUCKET";

/// The directory of a restored cluster.
const RESTORED: &str = "restored";

#[test]
fn buckets_of_earlier_releases_are_restored_and_continued() {
    Trial::run("recorded-buckets", TIMEOUT, |trial| {
        let directory = program::workspace().join("chaos-tests/data-directories/buckets");
        let bucket = ObjectStorage::start(trial)?;
        let wanted = env::var(WRITE_VARIABLE).map(|name| directory.join(format!("{name}.tar.gz")));
        if let Some(file) = wanted.ok().filter(|file| !file.exists()) {
            record(trial, &bucket, &file)?;
        }
        let files = files_below(&directory)?;
        ensure!(!files.is_empty(), "{} is empty", directory.display());
        files
            .iter()
            .try_for_each(|file| check(trial, &bucket, file))
    });
}

/// Returns the recorded releases. Each is pinned with its URI as the name. All share one file, and
/// the last also has a large file and a chunked file.
fn releases() -> [SyntheticArtifact; 3] {
    let release = |uri, sizes: &[usize]| {
        let own = sizes.iter().map(|len| content(uri, *len));
        SyntheticArtifact::new(uri, own.chain([content("shared", 20_000)]))
    };
    [
        release("urn:release:1", &[100]),
        release("urn:release:2", &[5_000]),
        release("urn:release:3", &[3 << 19, 5 << 19]),
    ]
}

fn archive(fleet: &Fleet, release: &SyntheticArtifact) -> Result<()> {
    release.push(&BlockingClient::of(fleet.node(0))?)?;
    let uri = &release.uri;
    run_weir(fleet, 0, &["ref", "pin", uri, "--name", uri])?;
    run_weir(fleet, 0, &["archive", "sync"]).map(drop)
}

fn record(trial: &Trial, bucket: &ObjectStorage, file: &Path) -> Result<()> {
    let mut options = one_node(false);
    let threshold = format!("api.chunk_above_bytes={CHUNK_ABOVE_BYTES}");
    options.settings.push(threshold);
    let mut fleet = Fleet::on_loopback(trial, options)?;
    weir_with_bucket(&fleet, bucket, &["archive", "set"], &[])?;
    releases()
        .iter()
        .try_for_each(|release| archive(&fleet, release))?;
    fleet.stop(0)?;
    let objects = trial.dir().join("objects");
    for (name, _) in bucket.list("")? {
        let path = objects.join(&name);
        fs::create_dir_all(path.parent().context("the path has no parent directory")?)?;
        fs::write(path, bucket.read(&name)?)?;
    }
    pack(trial, &objects, file)
}

fn check(trial: &Trial, bucket: &ObjectStorage, file: &Path) -> Result<()> {
    trial.step(file.display());
    let scratch = tempfile::tempdir_in(trial.dir())?;
    unpack(trial, file, scratch.path())?;
    for (name, _) in bucket.list("")? {
        bucket.delete(&name)?;
    }
    for path in files_below(scratch.path())? {
        let name = path.strip_prefix(scratch.path())?.to_string_lossy();
        bucket.write(&name, &fs::read(&path)?)?;
    }
    let recorded_packs = bucket.list("packs/")?;

    let [first, second, third] = releases();
    let fleet = restore_and_pull(trial, bucket, &[&first, &second, &third])?;
    let take_over = ["--take-over", "--grace", "1s"];
    weir_with_bucket(&fleet, bucket, &["archive", "set"], &take_over)?;
    let next = SyntheticArtifact::new("urn:next", [content("next", 100), first.files[1].clone()]);
    archive(&fleet, &next)?;
    let uri = &second.uri;
    run_weir(&fleet, 0, &["ref", "unpin", uri, "--name", uri])?;
    until("a recorded pack to be collected", STEP_TIMEOUT, || {
        run_weir(&fleet, 0, &["archive", "sync"])?;
        let packs = bucket.list("packs/")?;
        let is_gone = recorded_packs.iter().any(|pack| !packs.contains(pack));
        Ok(is_gone.then_some(()))
    })?;
    run_weir(&fleet, 0, &["archive", "verify"])?;
    remove(fleet)?;
    remove(restore_and_pull(trial, bucket, &[&first, &third, &next])?)
}

/// Starts a cluster from the bucket alone, and checks that these are its pinned releases.
fn restore_and_pull(
    trial: &Trial,
    bucket: &ObjectStorage,
    releases: &[&SyntheticArtifact],
) -> Result<Fleet> {
    let url = bucket.url();
    let args = bucket.args();
    let mut words = vec!["--restore", &url];
    words.extend(args.iter().map(String::as_str));
    let options = Options {
        directory: RESTORED,
        ..one_node(false)
    };
    let fleet = Fleet::restored(trial, options, &words)?;
    let client = BlockingClient::of(fleet.node(0))?;
    for release in releases {
        release.pull(&client)?;
        let pinned = run_weir(&fleet, 0, &["ref", "list", "--pin", &release.uri])?;
        ensure_contains(&pinned, &release.uri)?;
    }
    Ok(fleet)
}

fn remove(fleet: Fleet) -> Result<()> {
    let directory = fleet.trial().dir().join(RESTORED);
    drop(fleet);
    Ok(fs::remove_dir_all(directory)?)
}

fn files_below(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        match entry?.path() {
            path if path.is_dir() => files.extend(files_below(&path)?),
            path => files.push(path),
        }
    }
    Ok(files)
}
