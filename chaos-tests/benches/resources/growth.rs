//! Time per request and memory at two scales, one ten times the other.

use std::time::{Duration, Instant};

use anyhow::Result;
use tokio::{runtime::Runtime, time::sleep};
use weir_chaos_tests::Trial;

use super::{
    client::{Client, Protocol, upload_batch},
    fairness::store_blob,
    node::Node,
    wire::Http,
};
use crate::common::{
    KIB,
    blob::Blob,
    client::Client as Grpc,
    table::{Table, median, number},
};

/// Number of requests whose median time is reported.
const SAMPLES: usize = 1_000;

/// Time for idle connections to free their buffers, and for the allocator to release the memory.
const SETTLING: Duration = Duration::from_secs(5);

/// Microseconds per request, and the growth of the node's memory in bytes.
type Figures = (f64, f64);

pub(super) fn measure(trial: &Trial, runtime: &Runtime) -> Result<Table> {
    let mut rows = Vec::new();
    let mut add = |what: &str, count: usize, figures: Vec<Figures>| {
        for (count, (time, bytes)) in [count, 10 * count].into_iter().zip(figures) {
            let cells = [time, bytes / count as f64].map(number);
            rows.push((format!("{} {what}", number(count as f64)), cells.into()));
        }
    };
    for protocol in [Protocol::Grpc, Protocol::Cas] {
        let figures = runtime.block_on(connections(&Node::start(trial)?, protocol, 400))?;
        add(
            &format!("idle connections, {}", protocol.name()),
            400,
            figures,
        );
    }
    add(
        "blobs",
        200_000,
        runtime.block_on(blobs(&Node::start(trial)?, 200_000))?,
    );
    add(
        "overwrites of a key",
        10_000,
        runtime.block_on(overwrites(&Node::start(trial)?, 10_000))?,
    );
    Ok(Table {
        columns: vec!["µs per request", "bytes of memory each"],
        rows,
    })
}

/// Measures idle connections, each after an upload and a download that fill its buffers.
async fn connections(node: &Node, protocol: Protocol, count: usize) -> Result<Vec<Figures>> {
    let small = store_blob(&node.caller(0), protocol, KIB).await?;
    let mut client = Client::connect(&node.caller(0), protocol).await?;
    let blob = Blob::unique(1_024 * KIB);
    let work = async |client: &mut Client| {
        client.upload(&Blob::unique(256 * KIB)).await?;
        client.download(blob.digest).await
    };
    client.upload(&blob).await?;
    work(&mut client).await?;
    let before = settled_memory(node).await?;
    let mut idle = Vec::new();
    let mut figures = Vec::new();
    for count in [count, 10 * count] {
        while idle.len() < count {
            let mut another = Client::connect(&node.caller(1 + idle.len() / 20), protocol).await?;
            work(&mut another).await?;
            idle.push(another);
        }
        let bytes = settled_memory(node).await? - before;
        figures.push((timed(async || client.look_up(small).await).await?, bytes));
    }
    Ok(figures)
}

async fn blobs(node: &Node, count: usize) -> Result<Vec<Figures>> {
    const BATCH: usize = 1_000;
    let small = store_blob(&node.caller(0), Protocol::Grpc, KIB).await?;
    let grpc = Grpc::connect(&node.caller(0)).await?;
    let mut client = Client::Grpc(grpc.clone());
    let before = settled_memory(node).await?;
    let mut figures = Vec::new();
    for more in [count, 9 * count] {
        for _ in 0..more / BATCH {
            upload_batch(&grpc, BATCH, 32).await?;
        }
        let bytes = settled_memory(node).await? - before;
        figures.push((timed(async || client.look_up(small).await).await?, bytes));
    }
    Ok(figures)
}

/// Measures overwrites of one key. The timed request is a read of that key.
async fn overwrites(node: &Node, count: usize) -> Result<Vec<Figures>> {
    const KEY: &str = "/kv/bench/overwritten";
    let mut http = Http::connect(&node.caller(0)).await?;
    let before = settled_memory(node).await?;
    let mut figures = Vec::new();
    for more in [count, 9 * count] {
        for _ in 0..more {
            http.exchange("PUT", KEY, &Blob::unique(32).data).await?;
        }
        let bytes = settled_memory(node).await? - before;
        let read = async || http.exchange("GET", KEY, &[]).await.map(drop);
        figures.push((timed(read).await?, bytes));
    }
    Ok(figures)
}

async fn settled_memory(node: &Node) -> Result<f64> {
    sleep(SETTLING).await;
    node.memory()
}

async fn timed(mut request: impl AsyncFnMut() -> Result<()>) -> Result<f64> {
    let mut times = Vec::new();
    for _ in 0..SAMPLES {
        let start = Instant::now();
        request().await?;
        times.push(start.elapsed().as_secs_f64() * 1e6);
    }
    Ok(median(times).unwrap_or_default())
}
