//! Protects: without space for blobs or for refs, the push of a release fails, any other push is
//! acknowledged, and operators can still remove and revoke.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        support::{ensure_contains, in_a_testbed, one_node, run_weir, sample},
        wait::{eventually, until},
    },
    workloads::{
        client::{BlockingClient, fill},
        load::{connection::CallResult, content::Digest},
        requests,
    },
};

/// Timeouts that only a hang reaches.
const TIMEOUT: Duration = Duration::from_secs(600);
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

const RULES: &str = "[[rule]]\nname = 'releases'\nuri = 'urn:release:*'\nkeep = 'forever'\n";

/// The client reports a push that was acknowledged and dropped as an error.
fn is_dropped(pushed: CallResult<()>) -> Result<bool> {
    match pushed {
        Err(error) if error.to_string().contains("not kept") => Ok(true),
        pushed => Ok(pushed.map(|()| false)?),
    }
}

fn ensure_only_releases_fail(client: &BlockingClient, blob: Digest, reason: &str) -> Result<()> {
    let error = client
        .push("urn:release:1", blob)
        .err()
        .context("a release was dropped")?;
    let expected = format!("cannot be stored because {reason}");
    ensure_contains(&error.to_string(), &expected)?;
    ensure!(is_dropped(client.push("urn:build", blob))?);
    Ok(())
}

#[test]
fn a_full_store_fails_the_push_of_a_release() {
    Trial::run("space-blobs", TIMEOUT, |trial| {
        let options = Options {
            settings: ["store.segment_bytes=1MiB", "store.capacity=16MiB"]
                .map(String::from)
                .into(),
            may_fill: true,
            ..one_node(false)
        };
        let fleet = Fleet::on_loopback(trial, options)?;
        fleet.set_retention(RULES)?;
        fill(&fleet.node(0).client, 1)?;
        let client = BlockingClient::of(fleet.node(0))?;
        let blob = sample(0, 500_000);
        ensure!(client.upload(blob.clone()).is_err());
        ensure_only_releases_fail(&client, Digest::of(&blob), "the store is full")
    });
}

#[test]
fn refs_take_a_share_of_the_volume_and_can_be_removed_at_that_limit() {
    let mut options = Options {
        nodes: 1,
        ..Options::default()
    };
    options.volume.bytes = 160 << 20;
    in_a_testbed("space-refs", TIMEOUT, options, |fleet| {
        let _network = fleet.enter()?;
        fleet.set_retention(RULES)?;
        let client = BlockingClient::of(fleet.node(0))?;
        let blob = client.upload(sample(0, 100))?;
        let mut pushed = 0;
        let mut uri = || {
            pushed += 1;
            format!("urn:junk:{pushed:04000}")
        };
        until("the limit", STEP_TIMEOUT, || {
            let uris = [(); 64].map(|()| uri());
            Ok(is_dropped(client.push_as(requests::push(&uris, blob), None))?.then_some(()))
        })?;
        ensure_only_releases_fail(&client, blob, "the refs take all the space")?;
        fleet.wait_status(0, "the limit", |status| {
            status["weaker"]
                .to_string()
                .contains("5% of the smallest volume")
        })?;

        run_weir(fleet, 0, &["ref", "rm", "urn:junk:*"])?;
        eventually("a release", STEP_TIMEOUT, || {
            Ok(client.push("urn:release:1", blob)?)
        })
    });
}
