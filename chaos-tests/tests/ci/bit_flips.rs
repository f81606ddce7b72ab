//! Protects: after a flipped bit in any file of its data directory, a node has everything or reports
//! the damage. It never serves with a part of its refs.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use rand::{RngExt, SeedableRng, rngs::SmallRng, seq::IteratorRandom};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::Fleet,
        support::{copy_dir, one_node, run_weir, sample},
        wait::until,
    },
    workloads::{client::BlockingClient, load::content::Digest},
};

/// Timeouts that only a hang reaches.
const TIMEOUT: Duration = Duration::from_secs(900);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

const REFS: u64 = 30;

/// The first blob has a file of its own.
fn blob(number: u64) -> bytes::Bytes {
    sample(number, if number == 0 { 1_100_000 } else { 300 })
}

fn files(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        match entry?.path() {
            path if path.is_dir() => files.extend(self::files(&path)?),
            path => files.push(path),
        }
    }
    files.sort();
    Ok(files)
}

/// Flips a bit in a byte other than the zeros with which files are preallocated, and returns its
/// offset. Returns `None` if there is no such byte.
fn flip(file: &Path, rng: &mut SmallRng) -> Result<Option<usize>> {
    let mut bytes = fs::read(file)?;
    let used = (0..bytes.len().min(2 << 20)).filter(|at| bytes[*at] != 0);
    let Some(offset) = used.choose(rng) else {
        return Ok(None);
    };
    bytes[offset] ^= 1 << rng.random_range(0..8);
    fs::write(file, bytes)?;
    Ok(Some(offset))
}

/// Starts the node, and returns how that has ended.
fn outcome(fleet: &mut Fleet) -> Result<&'static str> {
    let logged = fs::metadata(fleet.node(0).log())?.len() as usize;
    fleet.start_node(0)?;
    let listed = until("the refs or an exit", STEP_TIMEOUT, || {
        Ok(match fleet.exit(0)? {
            Some(exit) => Some(Err(exit)),
            None => fleet.refs(0).ok().map(Ok),
        })
    })?;
    let log_has = |words: [&str; 2]| {
        let log = fs::read_to_string(fleet.node(0).log())?;
        anyhow::Ok(words.iter().any(|word| log[logged..].contains(word)))
    };
    let refs = match listed {
        Ok(refs) => refs,
        Err(exit) => {
            ensure!(log_has(["weir: ", "ERROR"])?, "no reason is given: {exit}");
            return Ok("the node says why it cannot start");
        }
    };
    let client = BlockingClient::of(fleet.node(0))?;
    let mut is_whole = true;
    for number in 0..REFS {
        let uri = format!("urn:{number}");
        let digest = Digest::of(&blob(number));
        // A ref whose blob is damaged stays too, because it is pinned.
        let row = refs
            .iter()
            .find(|row| row.uri == uri)
            .with_context(|| format!("{uri} is lost"))?;
        ensure!(
            row.digest.contains(&digest.hex()) && row.pin.is_some(),
            "{row:?}"
        );
        is_whole &= client
            .download(digest)
            .is_ok_and(|download| download == blob(number));
    }
    if is_whole {
        return Ok("whole");
    }
    until("a report in the log", STEP_TIMEOUT, || {
        Ok(log_has(["damaged", "cannot read"])?.then_some("the node reports damaged blobs"))
    })
}

#[test]
fn a_flipped_bit_in_any_file_is_harmless_or_reported() {
    let seed = std::env::var("WEIR_SEED").map_or(1, |var| var.parse().expect("a number"));
    Trial::run("bit-flips", TIMEOUT, move |trial| {
        trial.step(format!("WEIR_SEED={seed}"));
        let mut options = one_node(false);
        let settings = ["raft.snapshot_entries=20", "store.segment_bytes=1MiB"];
        options.settings.extend(settings.map(String::from));
        let mut fleet = Fleet::on_loopback(trial, options)?;
        let client = BlockingClient::of(fleet.node(0))?;
        for number in 0..REFS {
            client.push(&format!("urn:{number}"), client.upload(blob(number))?)?;
        }
        run_weir(&fleet, 0, &["ref", "pin", "urn:*"])?;
        fleet.stop(0)?;
        let data = fleet.node(0).data();
        let intact = trial.dir().join("intact");
        copy_dir(&data, &intact)?;

        let mut rng = SmallRng::seed_from_u64(seed);
        let mut flips = 0;
        for file in files(&data)? {
            let Some(offset) = flip(&file, &mut rng)? else {
                continue;
            };
            let place = format!("{} at {offset}", file.strip_prefix(&data)?.display());
            trial.step(format!(
                "{place}: {}",
                outcome(&mut fleet).context(place.clone())?
            ));
            flips += 1;
            fleet.kill(0);
            fs::remove_dir_all(&data)?;
            copy_dir(&intact, &data)?;
        }
        ensure!(flips >= 10, "only {flips} files were damaged");
        Ok(())
    });
}
