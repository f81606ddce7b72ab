//! The table of Weir alone: the cost of TLS and distance; latency; memory.

use std::{
    fs::{self, File},
    io::Write,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use tokio::time::sleep;
use weir_chaos_tests::{
    checkers::invariants::bounds::sample,
    harness::{link::Link, process, random},
};

use super::{
    Bench,
    blobs::Set,
    lines::{LARGE, LARGE_FAR, Line, MEDIUM, OUTPUTS, Work},
    load::{self, block_on},
    round_trips,
    servers::{Server, Weir},
};
use crate::common::{
    DISTANT, MIB,
    blob::Blob,
    client::Client,
    launcher::Directory,
    load::{connect, send_all},
    requests::Request,
    table::{Table, median, number, p99_ms},
};

/// Pause between two small reads.
const PACE: Duration = Duration::from_millis(1);

/// How long an idle server is observed.
const IDLE: Duration = Duration::from_millis(1_500);

/// The upload flood: the number of concurrent uploads, their size, and the connections they share.
const UPLOADS: usize = 1_000;
const UPLOAD_BYTES: usize = 4 * MIB;
const CONNECTIONS: usize = 100;

type Measure = fn(Weir<'_>) -> Result<f64>;

/// Each figure is measured on new nodes.
const FIGURES: [(&str, Measure); 16] = [
    ("CPU of a download, TLS ÷ plaintext", tls_cost),
    (
        "Upload of 64 MiB, 3 nodes 25 ms apart ÷ near",
        distant_rate_ratio,
    ),
    ("Round trips between nodes: a ref push", |weir| {
        round_trips::push(weir, 1)
    }),
    ("Round trips between nodes: a ref push among 16", |weir| {
        round_trips::push(weir, 16)
    }),
    (
        "Round trips between nodes: a miss among 10",
        round_trips::miss,
    ),
    ("p99 of a 1 KiB read, idle, 1 node, ms", |weir| {
        p99(weir, 1, &[])
    }),
    ("p99 of a 1 KiB read, idle, 3 nodes, ms", |weir| {
        p99(weir, 3, &[])
    }),
    ("p99 beside 64 MiB uploads, 1 node, ms", |weir| {
        p99(weir, 1, &LARGE.blobs())
    }),
    ("p99 beside 64 MiB uploads, 3 nodes, ms", |weir| {
        p99(weir, 3, &LARGE.blobs())
    }),
    ("Idle memory, 1 node, MiB", |weir| idle_memory(weir, 1)),
    ("Idle memory, each of 3 nodes, MiB", |weir| {
        idle_memory(weir, 3)
    }),
    ("Peak memory, 1,000 uploads of 4 MiB, near, MiB", |weir| {
        peak_memory(weir, false)
    }),
    ("Peak memory, 1,000 uploads of 4 MiB, far, MiB", |weir| {
        peak_memory(weir, true)
    }),
    ("Budget for peak memory, `api.memory_bytes`, MiB", budget),
    ("Disk, fsync every 64 MiB, MiB/s", |weir| {
        disk(weir, LARGE, 1)
    }),
    ("Disk, fsync every 8 MiB, MiB/s", |weir| {
        disk(weir, MEDIUM, 8)
    }),
];

pub(super) fn table(bench: &Bench<'_>) -> Table {
    let mut rows = Vec::new();
    for (name, measure) in FIGURES {
        if bench.selects(name) {
            let values = (1..=bench.arguments.rounds.get()).filter_map(|round| {
                let what = format!("round {round}: {name}");
                let value = bench.report(&what, measure(bench.weir))?;
                bench.weir.trial.step(format!("{what}: {}", number(value)));
                Some(value)
            });
            rows.push((name.into(), vec![number(median(values))]));
        }
    }
    let columns = vec!["Weir"];
    Table { columns, rows }
}

fn tls_cost(weir: Weir<'_>) -> Result<f64> {
    let line = Line::near(Work::Read(LARGE_FAR), 4);
    let cpu = |tls| anyhow::Ok(load::run(line, &Weir { tls, ..weir }.start(1)?)?.cpu);
    Ok(cpu(true)? / cpu(false)?)
}

/// Returns the upload rate with nodes 25 ms apart, divided by the rate without that delay. The
/// client is near its node in both cases.
fn distant_rate_ratio(weir: Weir<'_>) -> Result<f64> {
    let line = Line::near(Work::Write(LARGE_FAR), 1);
    let near = load::run(line, &weir.start(3)?)?;
    let server = weir.start_apart(3, DISTANT)?;
    let apart = load::run(line, &server)?;
    let delayed = server.peer_link.iter().flat_map(Link::bytes).sum::<u64>() as usize;
    let uploaded = LARGE_FAR.count * LARGE_FAR.size;
    ensure!(delayed >= uploaded, "only {delayed} bytes were delayed");
    Ok(apart.value / near.value)
}

/// Returns the 99th percentile latency of small reads while another thread uploads these blobs.
fn p99(weir: Weir<'_>, nodes: usize, uploads: &[Blob]) -> Result<f64> {
    let server = weir.start(nodes)?;
    let address = server.address.clone();
    let small = &OUTPUTS.blobs()[0];
    let uploads = Vec::from_iter(uploads.iter().map(Request::write));
    let uploader = move || {
        if uploads.is_empty() {
            thread::sleep(IDLE);
        }
        block_on(async { send_all(&connect(&address, 1).await?, 1, &uploads).await })
    };
    rustix::fs::sync();
    let measured = block_on(async {
        let client = Client::connect(&server.address).await?;
        client.call(&Request::write(small)).await?;
        let read = Request::read(small.digest);
        let mut times = Vec::new();
        let uploader = thread::spawn(uploader);
        while times.is_empty() || !uploader.is_finished() {
            let started = Instant::now();
            client.call(&read).await?;
            times.push(started.elapsed());
            sleep(PACE).await;
        }
        uploader.join().ok().context("the uploader panicked")??;
        Ok(p99_ms(times))
    });
    measured.map_err(|error| server.explain(error))
}

fn idle_memory(weir: Weir<'_>, nodes: usize) -> Result<f64> {
    let server = weir.start(nodes)?;
    thread::sleep(IDLE);
    Ok(memory(&server)?.0)
}

fn peak_memory(weir: Weir<'_>, is_far: bool) -> Result<f64> {
    // Overlapping slices of one buffer have distinct digests, and are too small to be chunked.
    let buffer = Bytes::from(random::bytes(0, UPLOAD_BYTES + UPLOADS));
    let upload = |start| Request::write(&Blob::new(buffer.slice(start..start + UPLOAD_BYTES)));
    let uploads = Vec::from_iter((0..UPLOADS).map(upload));
    let server = weir.start(1)?;
    let link = Link::new(DISTANT)?;
    let address = if is_far {
        server.address.via(link.to(server.address.socket)?)
    } else {
        server.address.clone()
    };
    let flood = async { send_all(&connect(&address, CONNECTIONS).await?, UPLOADS, &uploads).await };
    block_on(flood).map_err(|error| server.explain(error))?;
    Ok(memory(&server)?.1)
}

/// Returns the current and the peak resident memory of the largest node, in MiB.
fn memory(server: &Server) -> Result<(f64, f64)> {
    let mut now = 0;
    let mut peak = 0;
    for pid in &server.pids {
        let sample = sample(*pid).context("a node has exited")?;
        now = sample.rss_bytes.max(now);
        peak = sample.rss_peak_bytes.max(peak);
    }
    Ok((now as f64 / MIB as f64, peak as f64 / MIB as f64))
}

/// Returns the default of `api.memory_bytes` in MiB, which depends on the machine.
fn budget(weir: Weir<'_>) -> Result<f64> {
    let directory = Directory::new(weir.trial, "config")?;
    let config = directory.0.join("weir.toml");
    let log = directory.0.join("weir.log");
    fs::write(
        &config,
        format!("[node]\ndata = {:?}\n", directory.0.join("data")),
    )?;
    let mut command = Command::new(weir.program);
    command.args(["check-config", "--config"]).arg(config);
    let timeout = Duration::from_secs(60);
    let printed = process::run(weir.trial, "weir check-config", command, &log, timeout)?;
    let mut lines = printed.lines();
    let bytes = lines.find_map(|line| line.strip_prefix("memory_bytes = "));
    Ok(bytes
        .context("weir check-config printed no memory_bytes")?
        .parse::<f64>()?
        / MIB as f64)
}

/// Appends a set to a new file, with one sync per `group` blobs, and returns the rate in MiB/s.
fn disk(weir: Weir<'_>, set: Set, group: usize) -> Result<f64> {
    let directory = Directory::new(weir.trial, "disk")?;
    let blobs = set.blobs();
    let mut file = File::create(directory.0.join("file"))?;
    rustix::fs::sync();
    let started = Instant::now();
    for group in blobs.chunks(group) {
        for blob in group {
            file.write_all(&blob.data)?;
        }
        file.sync_data()?;
    }
    Ok((set.count * set.size / MIB) as f64 / started.elapsed().as_secs_f64())
}
