//! Disk space and traffic of real files and images.

use std::{
    collections::BTreeSet,
    fmt,
    path::{Path, PathBuf},
    time::Instant,
};

use anyhow::Result;
use weir_chaos_tests::workloads::load::{connection::BATCH_BYTES, content::Digest};

use super::server::Sides;
use crate::common::{
    MIB,
    baseline::{Comparison, Side},
    blob::{Blob, files},
    requests::Request,
    table::Table,
};

/// Larger files are streamed, smaller ones are sent in batches.
const BATCHED_BYTES: u64 = 1 << 20;

const NODES: usize = 3;

/// The results of both builds, and the target of each row.
#[derive(Default)]
pub(super) struct Report {
    results: Comparison,
    targets: Vec<(String, &'static str)>,
}

impl Report {
    fn add(&mut self, row: &str, target: &'static str, side: Side, result: f64) {
        self.results.add(row, side, result);
        if self.targets.iter().all(|(name, _)| name != row) {
            self.targets.push((row.into(), target));
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.targets.is_empty() {
            return writeln!(f, "skipped: no input");
        }
        // Ratios of sizes are repeatable, so they get one more digit than rates do elsewhere.
        let cell = |value| match value {
            None => String::new(),
            Some(value @ ..1.0_f64) => format!("{value:.3}"),
            Some(value @ ..100.0) => format!("{value:.2}"),
            Some(value) => format!("{value:.0}"),
        };
        let row = |(name, target): &(String, &str)| {
            let [old, new, ratio] = self.results.summary(name).map(cell);
            (name.clone(), vec![old, new, ratio, (*target).into()])
        };
        let columns = vec!["baseline", "this", "ratio", "target"];
        let rows = self.targets.iter().map(row).collect();
        Table { columns, rows }.fmt(f)
    }
}

fn mib(bytes: f64) -> f64 {
    bytes / MIB as f64
}

/// Uploads every distinct file of a corpus to one node. The whole corpus is held in memory.
pub(super) fn corpus(sides: &Sides, dir: &Path, report: &mut Report) -> Result<()> {
    let mut seen = BTreeSet::new();
    let mut uploads = Vec::new();
    let mut batch = Vec::new();
    let mut batch_bytes = 0;
    for file in files(dir)? {
        let blob = Blob::read(&file)?;
        let digest = blob.digest;
        if !seen.insert(digest) {
            continue;
        }
        if digest.size > BATCHED_BYTES {
            uploads.push(Request::write(&blob));
            continue;
        }
        if batch_bytes + digest.size > BATCH_BYTES {
            uploads.push(Request::batch_update(&std::mem::take(&mut batch)));
            batch_bytes = 0;
        }
        batch.push(blob);
        batch_bytes += digest.size;
    }
    uploads.push(Request::batch_update(&batch));
    let digests: Vec<Digest> = seen.into_iter().collect();
    let checks = Vec::from_iter(
        digests
            .chunks(1_000)
            .map(|digests| Request::find_missing(digests, 0)),
    );
    let total = mib(digests.iter().map(|digest| digest.size).sum::<u64>() as f64);
    let name = format!("{} blobs of {total:.0} MiB: stored, MiB", digests.len());

    for side in Side::both(0) {
        let mut server = sides.start(side, 1)?;
        let seconds = server.send(&uploads, 4)?;
        let uploaded = Instant::now();
        server.settle()?;
        let settling = uploaded.elapsed().as_secs_f64();
        server.send(&checks, 1)?;
        report.add(&name, "ratio ≤ 0.35", side, mib(server.stored_bytes()?));
        let allocated = mib(server.allocated_bytes());
        report.add("Allocated by the file system, MiB", "", side, allocated);
        let rate = total / seconds;
        report.add("Upload, concurrency 4, MiB/s", "ratio ≥ 0.9", side, rate);
        report.add("Settled after the upload, s", "", side, settling);
        report.add("CPU time until then, s", "", side, server.cpu_seconds()?);
    }
    Ok(())
}

/// Uploads the first image of each pair to three nodes, and measures what the second adds.
pub(super) fn images(sides: &Sides, images: &[PathBuf], report: &mut Report) -> Result<()> {
    for pair in images.as_chunks::<2>().0 {
        let first = Blob::read(&pair[0])?;
        let second = Blob::read(&pair[1])?;
        let uploads = [&first, &second].map(Request::write);
        let size = second.digest.size as f64;
        let name = pair[1].file_name().unwrap_or_default();
        let name = format!("{} ({:.0} MiB)", name.display(), mib(size));
        for side in Side::both(0) {
            let mut server = sides.start(side, NODES)?;
            server.send(&uploads[..1], 1)?;
            server.settle()?;
            let disk = server.stored_bytes()?;
            let sent = server.peer_bytes()?;
            let allocated = server.allocated_bytes();
            let seconds = server.send(&uploads[1..], 1)?;
            server.settle()?;

            let mut add = |what: &str, target, result| {
                report.add(&format!("{name}: {what}"), target, side, result);
            };
            let added = server.stored_bytes()? - disk;
            add("on each disk, MiB", "", mib(added));
            add("on each disk, %", "≤ 5", 100.0 * added / size);
            let allocated = server.allocated_bytes() - allocated;
            add("allocated by the file system, MiB", "", mib(allocated));
            if let Some((before, after)) = sent.zip(server.peer_bytes()?) {
                let each = (after - before) / (NODES - 1) as f64;
                add("between all nodes, MiB", "", mib(after - before));
                add("to each other node, %", "≤ 5", 100.0 * each / size);
            }
            add("upload, MiB/s", "", mib(size) / seconds);
        }
    }
    Ok(())
}
