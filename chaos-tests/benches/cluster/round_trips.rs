//! The time of a call through a follower, in round trips between three nodes that are 25 ms apart.

use std::time::{Duration, Instant};

use anyhow::Result;
use futures::future::try_join_all;
use tokio::time::sleep;
use weir_chaos_tests::workloads::{
    artifact_builder::{ArtifactBuilder, ArtifactMessage, Entry},
    requests,
};

use super::{
    load::block_on,
    servers::{Server, Weir},
};
use crate::common::{DISTANT, blob::Blob, client::Client, requests::Request, table::median};

/// Number of calls that each caller makes, one after the other.
const CALLS: usize = 20;

/// Returns the round trips of the push of an artifact's ref, among `callers` concurrent ones.
pub(super) fn push(weir: Weir<'_>, callers: usize) -> Result<f64> {
    let mut artifacts = ArtifactBuilder::default();
    let mut pushes = Vec::new();
    for number in 0..callers * CALLS {
        let file = artifacts.blob(format!("file {number}"));
        let files = artifacts.directory(&[("file", Entry::File(file))]);
        let artifact = artifacts.artifact(&ArtifactMessage {
            build_success: true,
            strong_key: format!("{number:064}"),
            ..ArtifactMessage::new(files, &[])
        });
        let push = requests::push_with_references(&[uri(number)], artifact, &[], &[files]);
        pushes.push(Request::push_as(&push));
    }
    let blobs = artifacts.blobs.into_iter().map(|(_, data)| Blob::new(data));
    let mut server = weir.start_apart(3, DISTANT)?;
    let upload = Request::batch_update(&Vec::from_iter(blobs));
    block_on(async { Client::connect(&server.address).await?.call(&upload).await })?;
    server.settle()?;
    round_trips(&server, &pushes)
}

/// Returns the round trips of the lookup of an absent ref, among ten concurrent ones.
pub(super) fn miss(weir: Weir<'_>) -> Result<f64> {
    let misses = Vec::from_iter((0..10 * CALLS).map(|number| Request::miss(uri(number))));
    round_trips(&weir.start_apart(3, DISTANT)?, &misses)
}

fn uri(number: usize) -> String {
    format!("urn:fdc:buildstream.build:2020:artifact:os/app/{number:064}")
}

/// Makes the calls with one caller for each [`CALLS`] of them, and returns their median time.
fn round_trips(server: &Server, calls: &[Request]) -> Result<f64> {
    let times = block_on(async {
        let client = &Client::connect(&server.address).await?;
        let caller = async |(caller, calls): (usize, &[Request])| {
            let mut times = Vec::new();
            for (number, call) in calls.iter().enumerate() {
                // Real callers work between their calls. Without a pause, they would fall into step.
                sleep(Duration::from_millis(
                    (caller * 7 + number * 11) as u64 % 25,
                ))
                .await;
                let started = Instant::now();
                client.call(call).await?;
                times.push(started.elapsed().div_duration_f64(DISTANT.round_trip));
            }
            anyhow::Ok(times)
        };
        try_join_all(calls.chunks(CALLS).enumerate().map(caller)).await
    });
    let times = times.map_err(|error| server.explain(error))?;
    Ok(median(times.concat()).unwrap_or_default())
}
