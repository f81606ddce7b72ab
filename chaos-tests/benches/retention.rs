//! Benchmark of a retention pass: what it costs the nodes, and whether pushes wait for it.
//!
//! Three nodes, each a process of its own, with artifacts of some files each, all of which a
//! rule keeps. `WEIR_ARTIFACTS` says how many: 100,000 if it is not set.

#![allow(clippy::print_stdout, reason = "the table is what a benchmark is for")]

#[path = "common/mod.rs"]
mod common;

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::Result;
use bytes::Bytes;
use futures::{TryStreamExt, stream};
use prost::Message;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        runtime::single_threaded,
        wait::until,
    },
    workloads::{
        client::BlockingClient,
        load::{connection::Connection, content::Digest},
    },
};
use weir_proto::{
    asset::PushBlobRequest,
    reapi::{Directory, FileNode},
};

use self::common::{KEEP_ALL, cores, measure, print_head};

/// Files of an artifact that no other has.
const FILES: usize = 20;
const CALLS_AT_ONCE: usize = 16;
/// Time of the line that a pass is compared with.
const QUIET: Duration = Duration::from_secs(20);
/// Between two looks at the status, which itself costs all nodes something.
const POLL: Duration = Duration::from_secs(2);

const PASS_LIMIT: Duration = Duration::from_secs(20_000);
const CALL_LIMIT: Duration = Duration::from_secs(60);

fn main() {
    Trial::run("bench-retention", PASS_LIMIT, compare);
}

fn compare(trial: &Trial) -> Result<()> {
    let count = std::env::var("WEIR_ARTIFACTS").map_or(Ok(100_000), |count| count.parse())?;
    let fleet = Fleet::on_loopback(trial, Options::plain())?;
    let began = Instant::now();
    load(&fleet, count)?;
    println!(
        "{count} artifacts of {FILES} files loaded in {:.1?}",
        began.elapsed()
    );
    print_head();

    let client = BlockingClient::of(fleet.node(0))?;
    let digest = client.upload(Bytes::from_static(b"the blob that is pushed"))?;
    let (mut quiet, mut busy) = (0.0, 0.0);
    let mut took = Duration::ZERO;
    let client = measure(client, digest, "quiet", || {
        let rest = || {
            thread::sleep(QUIET);
            Ok(())
        };
        quiet = cores(&fleet, rest)?.0;
        Ok(())
    })?;
    measure(client, digest, "during a retention pass", || {
        (busy, took) = cores(&fleet, || {
            fleet.set_retention(KEEP_ALL)?;
            until("the pass to end", PASS_LIMIT, || {
                thread::sleep(POLL);
                Ok((kept(&fleet)? >= count as u64).then_some(()))
            })
        })?;
        Ok(())
    })?;
    let seconds = (busy - quiet) * took.as_secs_f64();
    println!(
        "the pass took {took:.1?} and {:.1} % of a core more than pushes alone, over all nodes: \
         {:.0} s for a million artifacts",
        (busy - quiet) * 100.0,
        seconds * 1e6 / count as f64
    );
    Ok(())
}

/// Number of refs that the rule keeps, as the last pass has counted them.
fn kept(fleet: &Fleet) -> Result<u64> {
    let status = fleet.status(0)?;
    let rows = status["retention"]["rules"]
        .as_array()
        .into_iter()
        .flatten();
    let mut rows = rows.filter(|row| row["name"] == "all");
    Ok(rows
        .next()
        .and_then(|row| row["refs"].as_u64())
        .unwrap_or(0))
}

/// Pushes so many artifacts through all nodes.
fn load(fleet: &Fleet, count: usize) -> Result<()> {
    single_threaded()?.block_on(async {
        let nodes = fleet.nodes().iter().enumerate();
        let nodes: Vec<_> = nodes
            .map(|(number, node)| Connection::at(number as u16, &node.client, CALL_LIMIT))
            .collect::<Result<_, _>>()?;
        let pushes = (0..count).map(|number| Ok(push(&nodes[number % nodes.len()], number)));
        let pushes = stream::iter(pushes).try_buffer_unordered(CALLS_AT_ONCE);
        pushes.try_for_each(|()| async { Ok(()) }).await
    })
}

/// Pushes an artifact whose files no other has.
async fn push(node: &Connection, number: usize) -> Result<()> {
    let files = (0..FILES).map(|file| Bytes::from(format!("file {file} of {number}")));
    let mut blobs: Vec<_> = files.map(|bytes| (Digest::of(&bytes), bytes)).collect();
    let files = blobs
        .iter()
        .enumerate()
        .map(|(file, (digest, _))| FileNode {
            name: format!("file{file:02}"),
            digest: Some(digest.to_wire()),
            ..FileNode::default()
        });
    let root = Directory {
        files: files.collect(),
        ..Directory::default()
    };
    let root = Bytes::from(root.encode_to_vec());
    let root_digest = Digest::of(&root);
    let artifact = Bytes::from(format!("artifact {number}"));
    let digest = Digest::of(&artifact);
    blobs.extend([(root_digest, root), (digest, artifact)]);
    for answer in node.batch_update(&blobs).await? {
        answer?;
    }
    let element = number % 1_000;
    let request = PushBlobRequest {
        uris: vec![format!(
            "urn:fdc:buildstream.build:2020:artifact:project/element-{element}/{number:064x}"
        )],
        blob_digest: Some(digest.to_wire()),
        references_directories: vec![root_digest.to_wire()],
        ..PushBlobRequest::default()
    };
    Ok(node.push_blob(request).await?)
}
