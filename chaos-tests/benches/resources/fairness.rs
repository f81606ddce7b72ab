//! The effect of slow callers, and of a greedy caller, on a modest caller.

use std::time::{Duration, Instant};

use anyhow::Result;
use futures::future::try_join_all;
use tokio::time::{sleep, timeout};
use weir_chaos_tests::{
    Trial, harness::runtime::single_threaded, workloads::load::content::Digest,
};

use super::{
    client::{Client, Protocol},
    cores::Cores,
    crowd::{CALL_TIMEOUT, Crowd, TRANSFERS},
    node::Node,
};
use crate::common::{
    KIB, MIB,
    blob::Blob,
    client::Address,
    table::{Table, number, p99_ms},
};

/// Pause between calls whose latency is measured.
const PACE: Duration = Duration::from_millis(2);

/// Time for 1,000 stalled downloads to fill their socket buffers.
const STALL_TIME: Duration = Duration::from_secs(3);

/// The call that a caller repeats.
#[derive(Clone, Copy)]
enum Work {
    Lookup(Digest),
    Upload(usize),
    Download(Digest),
}

impl Work {
    /// Makes the call once, and returns its duration.
    async fn once(self, client: &mut Client) -> Result<Duration> {
        let mut start = Instant::now();
        let call = async {
            match self {
                Self::Lookup(digest) => client.look_up(digest).await,
                Self::Download(digest) => client.download(digest).await,
                Self::Upload(length) => {
                    let blob = Blob::unique(length);
                    start = Instant::now();
                    client.upload(&blob).await
                }
            }
        };
        timeout(CALL_TIMEOUT, call).await??;
        Ok(start.elapsed())
    }
}

pub(super) async fn store_blob(
    address: &Address,
    protocol: Protocol,
    length: usize,
) -> Result<Digest> {
    let blob = Blob::unique(length);
    Client::connect(address, protocol)
        .await?
        .upload(&blob)
        .await?;
    Ok(blob.digest)
}

pub(super) fn beside_slow(trial: &Trial, time: Duration) -> Result<Table> {
    let cores = Cores::split()?;
    let runtime = cores.background()?;
    let own = single_threaded()?;
    let mut rows = Vec::new();
    for protocol in Protocol::ALL {
        let node = cores.run_on_node_cores(|| Node::start(trial))?;
        let address = node.caller(0);
        let small = own.block_on(store_blob(&address, protocol, KIB))?;
        let large = own.block_on(store_blob(&address, protocol, 32 * MIB))?;
        let works = [
            ("lookup", Work::Lookup(small)),
            ("upload", Work::Upload(KIB)),
        ];
        let measure = || works.map(|(_, work)| own.block_on(p99(&address, protocol, work, time)));
        let idle = measure();
        let mut crowd = Crowd::default();
        let callers = 1..1 + 1_000 / TRANSFERS;
        runtime.block_on(crowd.add_slow(&node, protocol, callers, large))?;
        // Until their socket buffers are full, the downloads are fast and use the whole core.
        std::thread::sleep(STALL_TIME);
        let beside = measure();
        runtime.block_on(crowd.end())?;
        for (((name, _), idle), beside) in works.iter().zip(idle).zip(beside) {
            let idle = idle?;
            let beside = beside?;
            let cells = [idle, beside, beside / idle].map(number);
            rows.push((format!("{} {name}", protocol.name()), cells.into()));
        }
    }
    let columns = vec!["p99 idle, ms", "beside slow clients", "ratio (target: 3)"];
    Ok(Table { columns, rows })
}

/// Returns the 99th percentile latency in milliseconds. Fails if any call fails.
async fn p99(address: &Address, protocol: Protocol, work: Work, time: Duration) -> Result<f64> {
    let mut client = Client::connect(address, protocol).await?;
    let end = Instant::now() + time;
    let mut times = Vec::new();
    while Instant::now() < end {
        times.push(work.once(&mut client).await?);
        sleep(PACE).await;
    }
    Ok(p99_ms(times))
}

pub(super) fn beside_greedy(trial: &Trial, time: Duration) -> Result<Table> {
    let cores = Cores::split()?;
    let runtime = cores.background()?;
    let own = single_threaded()?;
    let node = cores.run_on_node_cores(|| Node::start(trial))?;
    let mut rows = Vec::new();
    let modest = node.caller(0);
    let greedy = node.caller(1);
    let small = own.block_on(store_blob(&modest, Protocol::Grpc, KIB))?;
    let large = own.block_on(store_blob(&modest, Protocol::Grpc, MIB))?;
    for (name, work) in [
        ("Lookups", Work::Lookup(small)),
        ("Uploads of 16 KiB", Work::Upload(16 * KIB)),
        ("Uploads of 1 MiB", Work::Upload(MIB)),
        ("Downloads of 1 MiB", Work::Download(large)),
    ] {
        let alone = own.block_on(rate(&modest, work, time))?;
        let crowd = runtime.block_on(flood(&greedy, work))?;
        // Warm up while the greedy caller saturates the node.
        own.block_on(rate(&modest, work, time / 4))?;
        let beside = own.block_on(rate(&modest, work, time))?;
        runtime.block_on(crowd.end())?;
        rows.push((
            name.into(),
            [alone, beside, beside / alone].map(number).into(),
        ));
    }
    let columns = vec![
        "4 calls alone, per second",
        "beside 1,000",
        "ratio (target: 0.4)",
    ];
    Ok(Table { columns, rows })
}

/// Returns the calls per second of a caller that has four calls in flight.
async fn rate(address: &Address, work: Work, time: Duration) -> Result<f64> {
    let first = Client::connect(address, Protocol::Grpc).await?;
    let start = Instant::now();
    let calls = (0..4).map(async |_| {
        let mut client = first.another(address).await?;
        let mut calls = 0;
        while start.elapsed() < time {
            work.once(&mut client).await?;
            calls += 1;
        }
        anyhow::Ok(f64::from(calls))
    });
    let calls: f64 = try_join_all(calls).await?.into_iter().sum();
    Ok(calls / start.elapsed().as_secs_f64())
}

/// Starts a caller that has 1,000 calls in flight on ten connections.
async fn flood(address: &Address, work: Work) -> Result<Crowd> {
    let mut crowd = Crowd::default();
    for _ in 0..10 {
        let first = Client::connect(address, Protocol::Grpc).await?;
        for _ in 0..100 {
            let mut client = first.another(address).await?;
            crowd.spawn(async move {
                loop {
                    work.once(&mut client).await?;
                }
            });
        }
    }
    Ok(crowd)
}
