//! Power cuts of a store on a real file system: an ext4 volume is shut down without a flush
//! while the store writes to it.
//!
//! `WEIR_CUTS` sets the number of cuts. The default is small enough to run on every change.
//! `WEIR_SEED` determines how long the store writes before each cut, and whether it was closed
//! cleanly before.

use std::{
    fmt,
    io::{self, BufRead, BufReader, Write},
    path::Path,
    process::{Command, Stdio},
    str::FromStr,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use tokio::{runtime::Runtime, sync::mpsc};
use weir_chaos_tests::{
    Trial,
    faults::rig::{self, Namespace, Volume, VolumeSpec},
    harness::skip::skip,
};
use weir_core::{
    Digest,
    blob::{BlobStore, Lease, put_bytes},
    disk::RealDisk,
    testing::sample,
};
use weir_store::{Capacity, LocalStore, StoreConfig, fsck};

/// Timeout that only a hang reaches. A cut takes at most a second.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Name of the test that runs as the writing child process.
const CHILD: &str = "exclusive::power_cuts::child_process_stores_blobs_until_killed";

/// Directory of the store on its volume.
const STORE: &str = "store";

/// Environment variable with the directory in which the child process writes.
const CHILD_DIR: &str = "WEIR_POWER_CUT_DIR";
const CHILD_ROUND: &str = "WEIR_POWER_CUT_ROUND";

const DEFAULT_CUTS: u64 = 60;
const DEFAULT_SEED: u64 = 1;

/// Maximum number of acknowledgements to read before a cut. The child is a few writes ahead.
const MAX_ACKS_BEFORE_CUT: u64 = 60;

/// Number of cuts after which the test starts with an empty store. Until then no blob can be
/// evicted, and the volume has enough free space.
const CUTS_PER_STORE: u64 = 15;

const WRITERS: u64 = 8;

fn config() -> StoreConfig {
    StoreConfig {
        capacity: Capacity::Bytes(384 << 20),
        segment_bytes: 1 << 20,
        ..StoreConfig::default()
    }
}

fn open(dir: &Path) -> Result<Arc<LocalStore>> {
    Ok(LocalStore::open(config(), Arc::new(RealDisk::new(dir)))?)
}

/// Returns a test blob. One in ten is large enough to have its own file or several checksums.
fn blob(round: u64, writer: u64, count: u64) -> bytes::Bytes {
    let seed = round << 40 | writer << 32 | count;
    let len = match count % 20 {
        13 => (1 << 20) + 1 + (seed % 1000) as usize,
        7 => 100_000,
        _ => 1_000 + (seed % 3000) as usize,
    };
    sample(seed, len)
}

/// Returns the number in an environment variable, or `default` if the variable is not set.
fn env_number<T: FromStr>(name: &str, default: T) -> T
where
    T::Err: fmt::Debug,
{
    std::env::var(name).map_or(default, |text| text.parse().expect(name))
}

/// Runs as a child process. Stores blobs until it is killed, and prints each acknowledged blob.
#[test]
fn child_process_stores_blobs_until_killed() {
    let Ok(dir) = std::env::var(CHILD_DIR) else {
        return;
    };
    let round: u64 = env_number(CHILD_ROUND, 0);
    let runtime = Runtime::new().unwrap();
    let store = open(Path::new(&dir)).unwrap();
    let (acknowledged, mut received) = mpsc::channel(1);
    runtime.spawn(async move {
        for writer in 0..WRITERS {
            let store = store.clone();
            let acknowledged = acknowledged.clone();
            tokio::spawn(async move {
                for count in 0.. {
                    if put_bytes(&*store, blob(round, writer, count))
                        .await
                        .is_err()
                        || acknowledged.send((writer, count)).await.is_err()
                    {
                        return;
                    }
                }
            });
        }
    });
    let mut out = io::stdout();
    while let Some((writer, count)) = received.blocking_recv() {
        // A failed write means that the parent has exited.
        if writeln!(out, "stored {writer} {count}")
            .and_then(|()| out.flush())
            .is_err()
        {
            return;
        }
    }
}

/// Lets a child write to the volume, cuts the power after `enough` blobs were acknowledged, and
/// returns their digests.
fn write_and_cut(
    namespace: &Namespace,
    volume: &Volume,
    round: u64,
    enough: usize,
) -> Result<Vec<Digest>> {
    let mut command = Command::new(std::env::current_exe()?);
    command
        .args(["--exact", CHILD, "--nocapture"])
        .env(CHILD_DIR, volume.path().join(STORE))
        .env(CHILD_ROUND, round.to_string())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    // The volume is mounted only in this namespace.
    let mut child = namespace.run(move || command.spawn())??;
    let lines = BufReader::new(child.stdout.take().context("the child has no stdout")?).lines();
    let mut acknowledged = Vec::new();
    for line in lines.map_while(io::Result::ok) {
        // The test runner prints its own output, which can precede ours on the same line.
        if let Some((_, numbers)) = line.split_once("stored ") {
            let (writer, count) = numbers.split_once(' ').context("expected two numbers")?;
            acknowledged.push(Digest::of(&blob(round, writer.parse()?, count.parse()?)));
        }
        if acknowledged.len() == enough {
            break;
        }
    }
    // Acknowledgements after this point are ignored: a sync that is in progress when the file
    // system is shut down may still report success.
    let cut = volume.cut();
    child.kill()?;
    child.wait()?;
    cut?;
    ensure!(acknowledged.len() == enough, "the child ended early");
    Ok(acknowledged)
}

/// Totals over all cuts.
#[derive(Default)]
struct Totals {
    cuts: u64,
    acknowledged: usize,
    read: usize,
}

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Totals {
            cuts,
            acknowledged,
            read,
        } = self;
        write!(
            f,
            "{cuts} power cuts, {acknowledged} blobs acknowledged, {read} read back, 0 lost"
        )
    }
}

/// Fails unless all these blobs are present and intact. Returns their number.
async fn ensure_intact(store: &LocalStore, all: &[Digest]) -> Result<usize> {
    let missing = store.find_missing(all, Lease::SHORT).await?;
    let lost = missing.len();
    let of = all.len();
    ensure!(lost == 0, "lost {lost} of {of}");
    for (digest, response) in all.iter().zip(store.get_batch(all).await) {
        ensure!(
            Digest::of(&response?) == *digest,
            "wrong bytes for {digest}"
        );
    }
    Ok(of)
}

#[test]
fn acknowledged_blobs_survive_the_shutdown_of_a_real_file_system() {
    if let Err(reason) = rig::available() {
        return skip(&reason);
    }
    Trial::run_exclusive("power-cuts", TIMEOUT, |trial| {
        let namespace = Namespace::with_mounts()?;
        let spec = VolumeSpec::default();
        let mut volume = Volume::create(namespace.clone(), trial.dir(), "volume", spec)?;
        let seed = env_number("WEIR_SEED", DEFAULT_SEED);
        let mut totals = Totals::default();
        let mut all = Vec::new();
        for round in 0..env_number("WEIR_CUTS", DEFAULT_CUTS) {
            if round % CUTS_PER_STORE == 0 {
                all.clear();
                reset_store(&volume)?;
            }
            let random_bytes = Digest::of(&sample(seed << 32 | round, 16)).hash;
            let enough = 1 + u64::from(random_bytes[0]) % MAX_ACKS_BEFORE_CUT;
            let new = write_and_cut(&namespace, &volume, round, enough as usize)?;
            totals.cuts += 1;
            totals.acknowledged += new.len();
            all.extend(new);
            volume.unmount()?;
            // Mounting replays the journal of the file system, as a reboot does.
            volume.mount()?;
            let closes = random_bytes[1].is_multiple_of(2);
            totals.read += check(&volume, &all, closes)
                .with_context(|| format!("WEIR_SEED={seed}, cut {round}"))?;
        }
        trial.step(format!("WEIR_SEED={seed}: {totals}"));
        Ok(())
    });
}

/// Creates an empty store directory, as `weir init` does. The directory is synced, so that a cut
/// affects only the store's own writes.
fn reset_store(volume: &Volume) -> Result<()> {
    let dir = volume.outside().join(STORE);
    if dir.exists() {
        std::fs::remove_dir_all(&dir)?;
    }
    std::fs::create_dir(dir)?;
    Ok(std::fs::File::open(volume.outside())?.sync_all()?)
}

/// Opens the store after a cut, and returns how many blobs were read back. If `closes` is set, the
/// store is closed cleanly. Otherwise it is left as if its process had been killed.
fn check(volume: &Volume, all: &[Digest], closes: bool) -> Result<usize> {
    let dir = volume.outside().join(STORE);
    let report = fsck::check(&RealDisk::new(&dir))?;
    ensure!(report.is_clean(), "{report}");
    let store = open(&dir)?;
    let read = Runtime::new()?.block_on(ensure_intact(&store, all))?;
    if closes {
        store.close();
    }
    Ok(read)
}
