//! Peak memory of a node with a memory limit, under all kinds of clients at once.
//!
//! A small node cannot serve all of them, so the table also shows how many it accepted.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use prost::Message;
use tokio::{runtime::Runtime, time::sleep};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        object_storage::ObjectStorage,
        support::{one_node, run_weir},
    },
    workloads::{client::BlockingClient, load::content::Digest},
};
use weir_proto::asset::FetchBlobResponse;

use super::{
    client::{Client, Protocol, upload_batch},
    crowd::{CALL_TIMEOUT, Crowd},
    fairness::store_blob,
    node::Node,
};
use crate::common::{
    KIB, MIB,
    blob::Blob,
    client::Client as Grpc,
    requests::Request,
    table::{Table, number},
};

/// The number and size of the upstream's artifacts.
const ARTIFACTS: usize = 16;
const ARTIFACT_BYTES: usize = 24 * MIB;

/// Number of callers with slow transfers, per protocol.
const SLOW_CALLERS: usize = 7;

/// Calls in flight of the greedy callers: batches, uploads, chunked uploads and downloads.
const GREEDY_CALLS: [usize; 4] = [100, 100, 8, 50];

const ROWS: [&str; 6] = [
    "Peak resident memory, MiB",
    "Limit enforced by a cgroup",
    "Slow and stalled transfers held, of 2,100",
    "Calls of greedy callers completed",
    "Pulls through the mirror completed, MiB",
    "Archived, MiB",
];

pub(super) fn measure(trial: &Trial, runtime: &Runtime, time: Duration) -> Result<Table> {
    let storage = ObjectStorage::start(trial)?;
    let upstream = Fleet::on_loopback(
        trial,
        Options {
            directory: "upstream",
            ..one_node(false)
        },
    )?;
    let client = BlockingClient::of(upstream.node(0))?;
    let mut artifacts = Vec::new();
    for number in 0..ARTIFACTS {
        let digest = client.write(Blob::unique(ARTIFACT_BYTES).data)?;
        client.push(&uri(number), digest)?;
        artifacts.push(digest);
    }
    let mut rows = Vec::from(ROWS.map(|name| (name.to_owned(), Vec::new())));
    for limit in [256 * MIB, 1_024 * MIB] {
        let node = Node::with_memory_limit(trial, limit)?;
        let bucket = storage.with_new_prefix();
        let fleet = &node.cluster.fleet;
        run_weir(
            fleet,
            0,
            &["upstream", "add", "up", &upstream.node(0).client],
        )?;
        let set = [
            vec!["archive".into(), "set".into(), bucket.url()],
            bucket.args(),
        ]
        .concat();
        run_weir(fleet, 0, &Vec::from_iter(set.iter().map(String::as_str)))?;

        let completed = Arc::default();
        let mirrored = Arc::default();
        let mut greedy = Crowd::default();
        let mut slow = Crowd::default();
        runtime.block_on(async {
            let large = store_blob(&node.caller(0), Protocol::Grpc, 32 * MIB).await?;
            let value = store_blob(&node.caller(0), Protocol::Kv, 32 * MIB).await?;
            let connect = async |number| Grpc::connect(&node.caller(number)).await;
            let callers = try_join_all((0..=GREEDY_CALLS.len()).map(connect)).await?;
            add_greedy(&mut greedy, &callers[1..], large, &completed);
            for (number, digest) in artifacts.iter().enumerate() {
                let bytes = Arc::clone(&mirrored);
                greedy.spawn(mirror(callers[0].clone(), number, *digest, bytes));
            }
            for (index, protocol) in Protocol::ALL.into_iter().enumerate() {
                let first = 10 + index * SLOW_CALLERS;
                let blob = if protocol == Protocol::Kv {
                    value
                } else {
                    large
                };
                slow.add_slow(&node, protocol, first..first + SLOW_CALLERS, blob)
                    .await?;
            }
            anyhow::Ok(())
        })?;
        let end = Instant::now() + time;
        let held = slow.active();
        let mut archived = 0;
        while Instant::now() < end || archived == 0 {
            ensure!(Instant::now() < end + CALL_TIMEOUT, "nothing was archived");
            thread::sleep(time / 8);
            if !fleet.refs(0)?.is_empty() {
                run_weir(fleet, 0, &["ref", "pin", "*"])?;
                let sync = ["archive", "sync", "--node", &fleet.node(0).admin];
                fleet.weir(0, &sync, 5 * CALL_TIMEOUT)?;
            }
            archived = bucket.list("packs/")?.iter().map(|(_, size)| size).sum();
        }
        let cells = [
            number(fleet.usage(0)?.rss_peak_bytes as f64 / MIB as f64),
            if node.cgroup.is_some() { "yes" } else { "no" }.into(),
            number(held as f64),
            number(completed.load(Relaxed) as f64),
            number((mirrored.load(Relaxed) / MIB) as f64),
            number(archived as f64 / MIB as f64),
        ];
        rows.iter_mut()
            .zip(cells)
            .for_each(|(row, cell)| row.1.push(cell));
    }
    Ok(Table {
        columns: vec!["limit of 256 MiB", "1 GiB"],
        rows,
    })
}

fn uri(number: usize) -> String {
    format!("urn:artifact:{number}")
}

/// Pulls an artifact that only the upstream has. Like a build, it retries after a rejection.
async fn mirror(grpc: Grpc, number: usize, digest: Digest, bytes: Arc<AtomicUsize>) -> Result<()> {
    let request = Request::fetch(uri(number));
    let pull = async || {
        let fetched = FetchBlobResponse::decode(grpc.response(&request).await?)?;
        ensure!(fetched.blob_digest == Some(digest.to_wire()), "{fetched:?}");
        grpc.call(&Request::read(digest)).await
    };
    // Spreads the pulls over the measurement.
    sleep(Duration::from_secs(2 * number as u64)).await;
    while pull().await.is_err() {
        sleep(Duration::from_secs(1)).await;
    }
    bytes.fetch_add(digest.size as usize, Relaxed);
    Ok(())
}

fn add_greedy(crowd: &mut Crowd, callers: &[Grpc], large: Digest, completed: &Arc<AtomicUsize>) {
    for (caller, (grpc, calls)) in callers.iter().zip(GREEDY_CALLS).enumerate() {
        for _ in 0..calls {
            let grpc = grpc.clone();
            let completed = Arc::clone(completed);
            crowd.spawn(async move {
                let mut client = Client::Grpc(grpc.clone());
                loop {
                    let outcome = match caller {
                        0 => upload_batch(&grpc, 256, 8 * KIB).await,
                        1 => client.upload(&Blob::unique(2 * MIB)).await,
                        2 => client.upload(&Blob::unique(24 * MIB)).await,
                        _ => client.download(large).await,
                    };
                    match outcome {
                        Ok(()) => _ = completed.fetch_add(1, Relaxed),
                        Err(_) => sleep(Duration::from_secs(1)).await,
                    }
                }
            });
        }
    }
}
