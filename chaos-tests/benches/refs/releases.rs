//! Pins many releases that share their artifacts, on one node with a memory limit.
//!
//! A pin is timed as the whole `weir ref pin` command. That includes a scan of all refs, so artifacts
//! that belong to only one release make later pins slower.

use std::{num::NonZeroUsize, process::Command, time::Duration};

use anyhow::{Result, ensure};
use bytes::Bytes;
use clap::Args;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::Fleet,
        program,
        support::{one_node, write_file},
    },
    workloads::{client::BlockingClient, synthetic_artifact::Element},
};

use super::{TIMEOUT, memory_mib, timed};
use crate::common::table::median;

/// The time of a single pin is noisy, so each figure is the median of this many consecutive pins.
const WINDOW: usize = 21;

/// Number of progress lines to print.
const LINES: usize = 10;

#[derive(Args)]
pub(super) struct ReleasesArgs {
    /// Releases to pin, for `releases`
    #[arg(long, default_value = "3650")]
    releases: NonZeroUsize,
    /// Artifacts that all releases share
    #[arg(long, default_value_t = 1_000)]
    artifacts: usize,
    /// Additional artifacts that are unique to each release
    #[arg(long, default_value_t = 1)]
    own_artifacts: usize,
    /// The node's memory limit, for `releases`
    #[arg(long, default_value_t = 256)]
    memory_mib: u64,
}

pub(super) fn run(trial: &Trial, args: &ReleasesArgs) -> Result<()> {
    let releases = args.releases.get();
    let limit = args.memory_mib;
    let mut options = one_node(false);
    options
        .settings
        .push(format!("node.memory_limit={limit}MiB"));
    let fleet = Fleet::on_loopback(trial, options)?;
    let client = BlockingClient::of(fleet.node(0))?;
    let shared = (0..args.artifacts).map(|number| push(&client, format!("shared-{number}")));
    let shared_keys: String = shared.collect::<Result<_>>()?;

    println!("| releases | pin, ms | peak memory, MiB |\n|--:|--:|--:|");
    let mut times = Vec::new();
    for number in 1..=releases {
        let own = (0..args.own_artifacts)
            .map(|artifact| push(&client, format!("image-{number}-{artifact}")));
        let keys = own.collect::<Result<String>>()? + &shared_keys;
        times.push(pin(&fleet, number, &keys)?);
        if number % releases.div_ceil(LINES) == 0 {
            println!(
                "| {number} | {:.1} | {} |",
                median_ms(times.iter().rev()),
                memory_mib(&fleet)?
            );
        }
    }
    let first = median_ms(times.iter());
    let last = median_ms(times.iter().rev());
    println!(
        "first pins {first:.1} ms, last pins {last:.1} ms, ratio {:.2}",
        last / first
    );
    println!(
        "peak resident memory: {} MiB of {limit}",
        memory_mib(&fleet)?
    );

    for command in [
        "ref pins",
        "ref verify --pin nightly-1",
        "ref unpin --name nightly-1",
    ] {
        let words = Vec::from_iter(command.split(' ').chain(["--node", &fleet.node(0).admin]));
        let (time, _) = timed(|| fleet.weir(0, &words, TIMEOUT))?;
        println!(
            "weir {command}: {time:.2?}, peak {} MiB",
            memory_mib(&fleet)?
        );
    }
    Ok(())
}

/// Pushes an artifact, and returns its line for `--keys`.
fn push(client: &BlockingClient, name: String) -> Result<String> {
    let element = Element::named(&name);
    element.success([Bytes::from(name)]).push(client)?;
    Ok(element.strong_key + "\n")
}

/// Pins a release, and returns the elapsed time. It runs the command directly, because
/// `Fleet::weir` would leave a log file for each pin.
fn pin(fleet: &Fleet, number: usize, keys: &str) -> Result<Duration> {
    let mut command = Command::new(program::weir(fleet.trial())?);
    command
        .args(["ref", "pin", "--node", &fleet.node(0).admin])
        .args(["--keys", &write_file(fleet.trial(), "keys", keys)?])
        .arg(format!("--name=nightly-{number}"))
        .arg(format!("--note=https://ci.example/os/pipelines/{number}"));
    let (time, output) = timed(|| Ok(command.output()?))?;
    ensure!(
        output.status.success(),
        "release {number}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(time)
}

/// Returns the median of the first [`WINDOW`] times.
fn median_ms<'a>(times: impl Iterator<Item = &'a Duration>) -> f64 {
    let times = times.take(WINDOW).map(|time| time.as_secs_f64() * 1e3);
    median(times).expect("a release has been pinned")
}
