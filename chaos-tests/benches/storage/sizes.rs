//! Disk space and traffic of real files and images.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    time::Instant,
};

use anyhow::Result;
use weir_chaos_tests::workloads::load::{connection::BATCH_BYTES, content::Digest};

use super::{
    MIB,
    calls::{Call, send_all},
    data::{blob_of, files},
    server::{Side, Sides},
    table::Table,
};

/// Larger files are streamed, smaller ones are sent in batches.
const BATCHED_BYTES: u64 = 1 << 20;

const NODES: usize = 3;

fn mib(bytes: f64) -> f64 {
    bytes / MIB as f64
}

/// Uploads every distinct file of a corpus to one node. The whole corpus is held in memory.
pub(super) fn corpus(sides: &Sides, dir: &Path, table: &mut Table) -> Result<()> {
    let (mut seen, mut calls) = (BTreeSet::new(), Vec::new());
    let (mut batch, mut batch_bytes) = (Vec::new(), 0);
    for file in files(dir)? {
        let (digest, data) = blob_of(&file)?;
        if !seen.insert(digest) {
            continue;
        }
        if digest.size > BATCHED_BYTES {
            calls.push(Call::write(digest, &data));
            continue;
        }
        if batch_bytes + digest.size > BATCH_BYTES {
            calls.push(Call::batch_update(&std::mem::take(&mut batch)));
            batch_bytes = 0;
        }
        batch.push((digest, data));
        batch_bytes += digest.size;
    }
    calls.push(Call::batch_update(&batch));
    let digests: Vec<Digest> = seen.into_iter().collect();
    let checks: Vec<_> = digests.chunks(1_000).map(Call::find_present).collect();
    let total = mib(digests.iter().map(|digest| digest.size).sum::<u64>() as f64);
    let name = format!("{} blobs of {total:.0} MiB: stored, MiB", digests.len());

    for side in Side::both(0) {
        let mut server = sides.start(side, 1)?;
        let upload = send_all(&server, &calls, 4)?;
        let uploaded = Instant::now();
        server.settle()?;
        let settling = uploaded.elapsed().as_secs_f64();
        send_all(&server, &checks, 1)?;
        table.add(&name, "ratio ≤ 0.35", side, mib(server.stored_bytes()?));
        let allocated = mib(server.allocated_bytes());
        table.add("Allocated by the file system, MiB", "", side, allocated);
        let rate = total / upload.seconds;
        table.add("Upload, concurrency 4, MiB/s", "ratio ≥ 0.9", side, rate);
        table.add("Settled after the upload, s", "", side, settling);
        table.add("CPU time until then, s", "", side, server.cpu_seconds()?);
    }
    Ok(())
}

/// Uploads the first image of each pair to three nodes, and measures what the second adds.
pub(super) fn images(sides: &Sides, images: &[PathBuf], table: &mut Table) -> Result<()> {
    for pair in images.chunks_exact(2) {
        let upload =
            |file| blob_of(file).map(|(digest, data)| (digest, Call::write(digest, &data)));
        let ((_, first), (digest, second)) = (upload(&pair[0])?, upload(&pair[1])?);
        let (size, name) = (digest.size as f64, pair[1].file_name().unwrap_or_default());
        let name = format!("{} ({:.0} MiB)", name.display(), mib(size));
        for side in Side::both(0) {
            let mut server = sides.start(side, NODES)?;
            send_all(&server, std::slice::from_ref(&first), 1)?;
            server.settle()?;
            let (disk, sent) = (server.stored_bytes()?, server.peer_bytes()?);
            let allocated = server.allocated_bytes();
            let upload = send_all(&server, std::slice::from_ref(&second), 1)?;
            server.settle()?;

            let mut add = |what: &str, target, result| {
                table.add(&format!("{name}: {what}"), target, side, result);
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
            add("upload, MiB/s", "", mib(size) / upload.seconds);
        }
    }
    Ok(())
}
