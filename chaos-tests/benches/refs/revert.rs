//! Reverts a writer that has replaced refs all over a large cluster, and checks the result.

use std::num::NonZeroUsize;

use anyhow::{Result, ensure};
use bytes::Bytes;
use clap::Args;
use futures::{TryStreamExt, stream};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options, PREPARED_BLOB, prepared_uri},
        runtime::single_threaded,
        support::{run_weir, write_rules_with_token},
    },
    workloads::{
        client::BlockingClient,
        load::{connection::Connection, content::Digest},
    },
};

use super::{SNAPSHOT_ENTRIES, TIMEOUT, memory_mib, timed};

const TOKEN: &str = "leaked";
const MAX_CONCURRENT_PUSHES: usize = 16;

#[derive(Args)]
pub(super) struct RevertArgs {
    /// Refs that the bad writer replaces, for `revert`
    #[arg(long, default_value = "10000")]
    bad_refs: NonZeroUsize,
    /// Number of nodes, for `revert`
    #[arg(long, default_value = "3")]
    nodes: NonZeroUsize,
}

pub(super) fn run(trial: &Trial, refs: usize, args: &RevertArgs) -> Result<()> {
    let bad_refs = args.bad_refs.get();
    ensure!(bad_refs <= refs, "--bad-refs must not exceed --refs");
    let mut options = Options {
        nodes: args.nodes.get(),
        refs,
        ..Options::plain()
    };
    // The refs are prepared from the second snapshot, which a small run should not wait long for.
    let entries = refs.clamp(100, SNAPSHOT_ENTRIES);
    options
        .settings
        .push(format!("raft.snapshot_entries={entries}"));
    let fleet = Fleet::on_loopback(trial, options)?;
    run_weir(
        &fleet,
        0,
        &["access", "set", &write_rules_with_token(trial, TOKEN)?],
    )?;
    let client = BlockingClient::of(fleet.node(0))?;
    let uris = Vec::from_iter((0..bad_refs).map(|index| prepared_uri(index * refs / bad_refs)));
    // With one previous value for all refs, a single check of its blobs would be enough.
    let good = replace(&fleet, &uris, None)?;
    replace(&fleet, &uris, Some(TOKEN))?;

    let by = format!("--by=token:{TOKEN}");
    let plan = ["revert", &by, "--since=1d", "--node", &fleet.node(0).admin];
    let (planned, _) = timed(|| fleet.weir(0, &plan, TIMEOUT))?;
    let (reverted, output) = timed(|| fleet.weir(0, &[&plan[..], &["--yes"]].concat(), TIMEOUT))?;
    for line in output.lines().filter(|line| !line.contains("urn:")) {
        println!("> {line}");
    }
    println!(
        "{bad_refs} of {refs} refs: the plan took {planned:.1?}, and the revert {reverted:.1?}"
    );
    println!(
        "peak resident memory of a node: {} MiB",
        memory_mib(&fleet)?
    );
    for (uri, digest) in uris.iter().zip(good) {
        let found = client.fetch(uri);
        ensure!(
            found.as_ref().is_ok_and(|found| *found == digest),
            "{uri} was not restored: {found:?}"
        );
    }
    if bad_refs < refs {
        let untouched = client.fetch(&prepared_uri(refs - 1))?;
        ensure!(
            untouched == Digest::of(&PREPARED_BLOB),
            "another writer's ref has changed"
        );
    }
    Ok(())
}

/// Points each ref to a new blob of its own, and returns their digests.
fn replace(fleet: &Fleet, uris: &[String], token: Option<&str>) -> Result<Vec<Digest>> {
    single_threaded()?.block_on(async {
        let anonymous = &Connection::at(0, &fleet.node(0).client, TIMEOUT)?;
        let writer = &match token {
            Some(token) => anonymous.clone().with_token(token)?,
            None => anonymous.clone(),
        };
        let pushes = uris.iter().map(|uri| async move {
            let blob = Bytes::from(format!("{uri} by {token:?}"));
            let digest = anonymous.upload(blob).await?;
            writer.push(uri, digest).await?;
            anyhow::Ok(digest)
        });
        stream::iter(pushes.map(Ok))
            .try_buffered(MAX_CONCURRENT_PUSHES)
            .try_collect()
            .await
    })
}
