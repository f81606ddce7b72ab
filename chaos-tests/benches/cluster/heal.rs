//! Repair after the loss of one of four volumes, and after a fourth node joins: its duration, the
//! bytes moved compared with the minimum, and its effect on a light load.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use weir_chaos_tests::{
    harness::{
        fleet::{Fleet, row},
        random,
    },
    workloads::{client::BlockingClient, load::content::Digest},
};

use super::servers::Weir;
use crate::common::table::{Figures, Table, p99_ms};

const BLOBS: u64 = 10_000;
const BLOB_BYTES: usize = (1 << 30) / BLOBS as usize;

/// How long the load is measured without a repair, for comparison.
const NORMAL_TIME: Duration = Duration::from_secs(15);

/// Pause between the calls of a client, which keeps the load light.
const CLIENT_PAUSE: Duration = Duration::from_millis(20);

pub(super) fn table(weir: Weir<'_>) -> Result<Table> {
    let loss = measure(weir, 4, |fleet| {
        let held = row(&fleet.status(0)?, &fleet.node(3).name)["bytes"].as_u64();
        fleet.kill(3);
        fleet.remove_dead(3)?;
        held.context("the status has no size of the node")
    })?;
    let join = measure(weir, 3, |fleet| {
        fleet.add("d")?;
        // The new node gets a quarter of the three copies.
        Ok(BLOBS * BLOB_BYTES as u64 * 3 / 4)
    })?;
    Ok(Table::of_medians(&[
        ("One of four volumes lost", loss),
        ("A fourth node joins", join),
    ]))
}

/// Fills a cluster, and measures the repair after `change`, which returns the bytes that must move.
fn measure(weir: Weir<'_>, nodes: usize, change: fn(&mut Fleet) -> Result<u64>) -> Result<Figures> {
    let mut cluster = Weir { tls: false, ..weir }.cluster(nodes)?;
    let url = cluster.url().to_owned();
    let fleet = &mut cluster.fleet;
    let client = BlockingClient::at(&url)?;
    let upload = |seed| client.upload(random::bytes(seed, BLOB_BYTES).into());
    let blobs = (0..BLOBS).map(upload).collect::<Result<Vec<_>, _>>()?;
    fleet.wait_settled()?;

    let (_, normal) = under_load(&url, &blobs, || {
        thread::sleep(NORMAL_TIME);
        Ok(())
    })?;
    let before = fetched_bytes(fleet)?;
    let began = Instant::now();
    let (minimum, during) = under_load(&url, &blobs, || {
        let minimum = change(fleet)?;
        fleet.wait_settled().map(|()| minimum)
    })?;
    let mut figures = Figures::default();
    figures.add(
        "Seconds until fully replicated",
        began.elapsed().as_secs_f64(),
    );
    let moved = fetched_bytes(fleet)?.saturating_sub(before);
    ensure!(moved > 0, "nothing was moved");
    figures.add("Bytes moved ÷ minimum", moved as f64 / minimum as f64);
    figures.add("Read p99 ÷ normal", during[0] / normal[0]);
    figures.add("Write p99 ÷ normal", during[1] / normal[1]);
    Ok(figures)
}

/// Runs `action` beside a reader and a writer. Returns its result, and the p99 of both clients.
fn under_load<T>(
    url: &str,
    blobs: &[Digest],
    action: impl FnOnce() -> Result<T>,
) -> Result<(T, [f64; 2])> {
    let has_ended = AtomicBool::new(false);
    let run = |is_reader: bool| {
        let client = BlockingClient::at(url)?;
        let mut times = Vec::new();
        while times.is_empty() || !has_ended.load(Relaxed) {
            thread::sleep(CLIENT_PAUSE);
            let old = blobs[rand::random_range(0..blobs.len())];
            let new = Bytes::from(random::bytes(rand::random(), 20_000));
            let began = Instant::now();
            if is_reader {
                client.download(old).map(drop)
            } else {
                client.upload(new).map(drop)
            }?;
            times.push(began.elapsed());
        }
        anyhow::Ok(p99_ms(times))
    };
    thread::scope(|scope| {
        let clients = [true, false].map(|is_reader| scope.spawn(move || run(is_reader)));
        let result = action();
        has_ended.store(true, Relaxed);
        let [reads, writes] = clients.map(|handle| handle.join().expect("a client does not panic"));
        Ok((result?, [reads?, writes?]))
    })
}

/// Returns the bytes that repair has fetched on all members since they started.
fn fetched_bytes(fleet: &Fleet) -> Result<u64> {
    let status = fleet.status(0)?;
    let rows = status["nodes"].as_array().into_iter().flatten();
    Ok(rows
        .filter_map(|row| row["repair"]["fetched_bytes"].as_u64())
        .sum())
}
