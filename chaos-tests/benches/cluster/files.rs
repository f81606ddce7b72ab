//! The cost of storing real files in a deployment, from their upload until background work ends.

use std::{
    collections::{HashMap, HashSet},
    fs,
    path::Path,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use weir_chaos_tests::{
    checkers::invariants::levels::disk_bytes, harness::process::processor_seconds,
};

use super::{
    Bench,
    comparison::Deployment::{self, BazelRemote, Buildbarn, BuildbarnPair, Weir, Weir3},
    load::block_on,
    servers::{self, Server},
};
use crate::common::{
    MIB,
    blob::{self, Blob},
    load::{connect, send_all},
    requests::Request,
    table::{Table, number},
};

const CONCURRENCY: usize = 4;
const READERS: usize = 10;

/// How long a server must be quiet to count as idle. Weir's background work may start this late;
/// the peers have none.
const WEIR_QUIET: Duration = Duration::from_secs(35);
const PEER_QUIET: Duration = Duration::from_secs(3);
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

const ROWS: [&str; 7] = [
    "CPU until acknowledged, s/GiB",
    "CPU until idle, s/GiB",
    "Sent between servers ÷ size",
    "Written to disk ÷ size",
    "On disk in the end ÷ size",
    "CPU of one client that reads all, s/GiB",
    "CPU of ten such clients at once, s/GiB each",
];

/// The requests for the distinct files of a directory. Large files are streamed, and small ones are
/// batched.
struct Files {
    uploads: Vec<Request>,
    downloads: Vec<Request>,
    bytes: usize,
}

pub(super) fn table(bench: &Bench<'_>, tree: &Path, chosen: &[Deployment]) -> Result<Table> {
    let files = Files::read(tree).with_context(|| format!("cannot read {}", tree.display()))?;
    let mut table = Table {
        columns: Vec::new(),
        rows: ROWS.map(|name| (name.into(), Vec::new())).into(),
    };
    let mut column = |heading, started: Result<Server>, quiet| {
        let measured =
            started.and_then(|it| measure(&it, &files, quiet).map_err(|error| it.explain(error)));
        let Some(figures) = bench.report(heading, measured) else {
            return;
        };
        bench.weir.trial.step(format!("{heading}: {figures:.2?}"));
        table.columns.push(heading);
        for ((_, cells), figure) in table.rows.iter_mut().zip(figures) {
            cells.push(number(figure));
        }
    };
    for deployment in [Weir, BazelRemote, Buildbarn, Weir3, BuildbarnPair] {
        let started = chosen
            .contains(&deployment)
            .then(|| deployment.start(bench, true));
        let Some(started) = started.flatten() else {
            continue;
        };
        let is_weir = matches!(deployment, Weir | Weir3);
        column(
            deployment.heading(),
            started,
            if is_weir { WEIR_QUIET } else { PEER_QUIET },
        );
        if deployment == Weir {
            let plain = servers::Weir {
                settings: &["store.compression=false"],
                ..bench.weir
            };
            column("Weir, 1 node, uncompressed", plain.start(1), PEER_QUIET);
        }
    }
    Ok(table)
}

impl Files {
    fn read(tree: &Path) -> Result<Self> {
        let (mut blobs, mut seen) = (Vec::new(), HashSet::new());
        for file in blob::files(tree)?.iter().rev() {
            let blob = Blob::read(file)?;
            if !blob.data.is_empty() && seen.insert(blob.digest) {
                blobs.push(blob);
            }
        }
        let bytes = blobs.iter().map(|blob| blob.data.len()).sum();
        ensure!(bytes > 0, "the directory has no non-empty files");
        let (large, small): (Vec<_>, Vec<_>) =
            blobs.into_iter().partition(|it| it.data.len() > MIB);
        let mut filled = 0;
        let batches = small.chunk_by(|last, _| {
            filled = if filled > MIB { 0 } else { filled } + last.data.len() + 100;
            filled <= MIB
        });
        let batches =
            batches.map(|batch| (Request::batch_update(batch), Request::batch_read(batch)));
        let streams = large
            .iter()
            .map(|blob| (Request::write(blob), Request::read(blob.digest)));
        let (uploads, downloads) = batches.chain(streams).unzip();
        Ok(Self {
            uploads,
            downloads,
            bytes,
        })
    }
}

/// Returns one figure for each of [`ROWS`].
fn measure(server: &Server, files: &Files, quiet: Duration) -> Result<[f64; ROWS.len()]> {
    let (pids, size) = (&server.pids, files.bytes as f64);
    let send = |requests: &[Request], clients| {
        let client =
            async || send_all(&connect(&server.address, 1).await?, CONCURRENCY, requests).await;
        let before = processor_seconds(pids)?;
        block_on(try_join_all((0..clients).map(|_| client())))?;
        anyhow::Ok((processor_seconds(pids)? - before) / clients as f64)
    };
    thread::sleep(PEER_QUIET);
    let before = processor_seconds(pids)?;
    thread::sleep(PEER_QUIET);
    let (cpu, written) = (processor_seconds(pids)?, written_bytes(pids)?);
    let (idle_rate, started) = ((cpu - before) / PEER_QUIET.as_secs_f64(), Instant::now());
    let acknowledged = send(&files.uploads, 1)?;
    thread::sleep(Duration::from_secs(1));
    let sent = bytes_between(pids)?;
    wait_until_idle(pids, idle_rate, quiet)?;
    let until_idle = processor_seconds(pids)? - cpu - idle_rate * started.elapsed().as_secs_f64();
    let (written, on_disk) = (
        written_bytes(pids)? - written,
        disk_bytes(server.directory()),
    );
    let (one, ten) = (send(&files.downloads, 1)?, send(&files.downloads, READERS)?);
    let per_gib = |seconds: f64| seconds * f64::from(1 << 30) / size;
    let [sent, written, on_disk] = [sent, written, on_disk].map(|bytes| bytes as f64 / size);
    Ok([
        per_gib(acknowledged),
        per_gib(until_idle),
        sent,
        written,
        on_disk,
        per_gib(one),
        per_gib(ten),
    ])
}

/// Waits until the processes have used little more CPU than `idle_rate` for a period of `quiet`.
fn wait_until_idle(pids: &[u32], idle_rate: f64, quiet: Duration) -> Result<()> {
    let (started, seconds) = (Instant::now(), quiet.as_secs() as usize);
    let allowed = (idle_rate + 0.01 * pids.len() as f64) * seconds as f64;
    let mut samples = Vec::new();
    loop {
        let now = processor_seconds(pids)?;
        if samples
            .iter()
            .nth_back(seconds - 1)
            .is_some_and(|then| now - then <= allowed)
        {
            return Ok(());
        }
        ensure!(
            started.elapsed() < IDLE_TIMEOUT,
            "the servers did not become idle"
        );
        samples.push(now);
        thread::sleep(Duration::from_secs(1));
    }
}

/// Returns the bytes that the processes have written to files, except data that was deleted before
/// it reached a disk.
fn written_bytes(pids: &[u32]) -> Result<u64> {
    let written = |pid: &u32| {
        let text = fs::read_to_string(format!("/proc/{pid}/io"))?;
        let fields: HashMap<_, _> = text.lines().filter_map(|it| it.split_once(": ")).collect();
        let field = |name| anyhow::Ok(fields.get(name).context(name)?.parse::<u64>()?);
        Ok(field("write_bytes")?.saturating_sub(field("cancelled_write_bytes")?))
    };
    pids.iter().map(written).sum()
}

/// Returns the bytes sent on the open connections that have one of the processes at each end.
fn bytes_between(pids: &[u32]) -> Result<u64> {
    let listed = Command::new("ss")
        .args(["-tinpHO", "state", "established"])
        .output();
    let listed = listed.context("cannot run `ss`; install iproute2")?;
    ensure!(listed.status.success(), "`ss` has failed");
    let listed = String::from_utf8(listed.stdout)?;
    let is_ours = |line: &&str| pids.iter().any(|pid| line.contains(&format!("pid={pid},")));
    let sockets = listed.lines().filter(is_ours).filter_map(|line| {
        let words: Vec<_> = line.split_whitespace().collect();
        let sent = words
            .iter()
            .find_map(|word| word.strip_prefix("bytes_sent:")?.parse().ok());
        Some(((*words.get(2)?, *words.get(3)?), sent.unwrap_or(0)))
    });
    let sockets: HashMap<_, u64> = sockets.collect();
    let inner = sockets
        .iter()
        .filter(|((from, to), _)| sockets.contains_key(&(*to, *from)));
    Ok(inner.map(|(_, sent)| sent).sum())
}
