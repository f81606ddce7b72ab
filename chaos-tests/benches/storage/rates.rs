//! Rates of uploads, reads and lookups on one node, and its memory per blob.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use weir_chaos_tests::workloads::load::content::Digest;
use weir_cluster::blob::FRAME_BYTES;

use super::{
    KIB, MIB,
    calls::{Call, Figure, send_all, send_for},
    data::Source,
    server::{Server, Side, Sides},
    table::Table,
};

/// Time in which the calls of one line are started. Uploads end when their blobs are used up.
const MEASURED: Duration = Duration::from_secs(1);

/// Size and concurrency of uploads.
const UPLOADS: [(usize, usize); 10] = [
    (KIB, 1),
    (KIB, 16),
    (128 * KIB, 1),
    (128 * KIB, 16),
    (MIB, 1),
    (MIB, 16),
    (8 * MIB, 1),
    (8 * MIB, 16),
    (64 * MIB, 1),
    (64 * MIB, 3),
];

/// Most bytes and blobs that one line uploads, or reads in turn.
const LINE_BYTES: usize = 192 * MIB;
const LINE_BLOBS: usize = 15_000;

/// Blobs in the store whose index is measured, and in each of its requests.
const INDEX_BLOBS: usize = 500_000;
const REQUEST_BLOBS: usize = 10_000;

/// The zstd level with which the decoding rate of the machine is measured.
const ZSTD_LEVEL: i32 = 3;

/// The blobs of one line, and their uploads.
struct Line {
    /// Size and kind of data.
    name: String,
    mib: f64,
    digests: Vec<Digest>,
    writes: Vec<Call>,
}

impl Line {
    fn new(source: &mut Source, size: usize) -> Self {
        let blobs = (0..LINE_BLOBS.min(LINE_BYTES / size)).map(|_| source.blob(size));
        let uploads = blobs.map(|(digest, data)| (digest, Call::write(digest, &data)));
        let (digests, writes) = uploads.unzip();
        let name = match size {
            MIB.. => format!("{} MiB, {}", size / MIB, source.name),
            _ => format!("{} KiB, {}", size / KIB, source.name),
        };
        Self {
            name,
            mib: size as f64 / MIB as f64,
            digests,
            writes,
        }
    }
}

/// Adds the rows per second and per CPU second of the server, for calls of `amount` units each.
fn add_rates(
    table: &mut Table,
    (name, side): (&str, Side),
    targets: [&'static str; 2],
    amount: f64,
    figure: &Figure,
) {
    let total = amount * figure.calls;
    let (wall, cpu) = (format!("{name}/s"), format!("{name} per CPU second"));
    table.add(&wall, targets[0], side, total / figure.seconds);
    table.add(&cpu, targets[1], side, total / figure.cpu_seconds);
}

/// One node takes all lines of a source in a row, usually before it begins to compress.
pub(super) fn uploads(sides: &Sides, real: Source, rounds: usize, table: &mut Table) -> Result<()> {
    for mut source in [real, Source::random()] {
        let lines = UPLOADS.map(|(size, at_once)| (Line::new(&mut source, size), at_once));
        for side in (0..rounds).flat_map(Side::both) {
            let server = sides.start(side, 1)?;
            for (line, at_once) in &lines {
                let figure = send_for(&server, line.writes.iter(), *at_once, MEASURED)?;
                let name = format!("Write {}, concurrency {at_once}, MiB", line.name);
                add_rates(table, (&name, side), ["ratio ≥ 0.9", ""], line.mib, &figure);
            }
        }
    }
    Ok(())
}

/// Reads from the page cache, after compression. Blobs of 64 MiB are chunked.
pub(super) fn reads(
    sides: &Sides,
    mut real: Source,
    rounds: usize,
    table: &mut Table,
) -> Result<()> {
    let decoding = decoding_rate(&real.sample)?;
    table.add("zstd decoding on one core, MiB/s", "", Side::This, decoding);
    let mut lines =
        Vec::from([128 * KIB, MIB, 8 * MIB, 64 * MIB].map(|it| Line::new(&mut real, it)));
    lines.push(Line::new(&mut Source::random(), 64 * MIB));
    for side in Side::both(0) {
        let mut server = sides.start(side, 1)?;
        for line in &lines {
            send_all(&server, &line.writes, 4)?;
        }
        server.settle()?;
        for line in &lines {
            let reads: Vec<_> = line.digests.iter().copied().map(Call::read).collect();
            let name = format!("Read {}, concurrency 4, MiB", line.name);
            for _ in 0..rounds {
                let figure = send_for(&server, reads.iter().cycle(), 4, MEASURED)?;
                let targets = ["", "≥ 600, or 0.8 of decoding"];
                add_rates(table, (&name, side), targets, line.mib, &figure);
            }
        }
    }
    Ok(())
}

/// MiB/s at which this program decodes independent frames of a sample.
fn decoding_rate(sample: &[u8]) -> Result<f64> {
    let frames = sample.chunks(FRAME_BYTES);
    let frames = frames.map(|frame| zstd::bulk::compress(frame, ZSTD_LEVEL));
    let frames: Vec<_> = frames.collect::<Result<_, _>>()?;
    let mut decoder = zstd::bulk::Decompressor::new()?;
    let (mut buffer, mut decoded) = (vec![0; FRAME_BYTES], 0);
    let began = Instant::now();
    for frame in &frames {
        decoded += decoder.decompress_to_buffer(frame, &mut buffer[..])?;
    }
    let seconds = began.elapsed().as_secs_f64();
    ensure!(decoded == sample.len());
    Ok(decoded as f64 / MIB as f64 / seconds)
}

pub(super) fn index(sides: &Sides, rounds: usize, table: &mut Table) -> Result<()> {
    let mut source = Source::random();
    let mut batch = || Vec::from_iter((0..REQUEST_BLOBS).map(|_| source.blob(64)));
    let digests = |blobs: &[(Digest, _)]| Vec::from_iter(blobs.iter().map(|(digest, _)| *digest));
    let (mut updates, mut present, mut single) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..INDEX_BLOBS / REQUEST_BLOBS {
        let blobs = batch();
        updates.push(Call::batch_update(&blobs));
        present.push(Call::find_present(&digests(&blobs)));
        single.push(Call::find_present(&[blobs[0].0]));
    }
    let absent = vec![Call::find_absent(&digests(&batch()))];
    let lookups = [
        ("present", 1, single),
        ("present", REQUEST_BLOBS, present),
        ("absent", REQUEST_BLOBS, absent),
    ];

    for side in Side::both(0) {
        let mut server = sides.start(side, 1)?;
        let empty = memory_after_restart(&mut server)?;
        send_all(&server, &updates, 2)?;
        server.settle()?;
        let each = (memory_after_restart(&mut server)? - empty) / INDEX_BLOBS as f64;
        table.add("Memory per blob, bytes", "≤ baseline + 8", side, each);
        // The first lookup after a start may renew leases.
        send_all(&server, &lookups[1].2, 4)?;
        for (which, blobs, calls) in &lookups {
            let name = format!("FindMissing of {blobs} {which}, concurrency 8, blobs");
            for _ in 0..rounds {
                let figure = send_for(&server, calls.iter().cycle(), 8, MEASURED)?;
                let targets = ["ratio ≥ 0.95"; 2];
                add_rates(table, (&name, side), targets, *blobs as f64, &figure);
            }
        }
    }
    Ok(())
}

/// Heap and stacks of a node, without what earlier requests have left in its allocator.
fn memory_after_restart(server: &mut Server) -> Result<f64> {
    server.fleet.stop(0)?;
    server.fleet.start_all(&[0])?;
    server.settle()?;
    Ok(server.fleet.usage(0)?.anonymous_bytes as f64)
}
