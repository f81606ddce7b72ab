//! The archive in object storage, with SeaweedFS as the bucket.
//!
//! An S3 server takes 15 s to start, so a test either shares a server or has several steps.

mod bucket_faults;
mod disaster;
mod eviction;
mod fingerprints;
mod maintenance;
mod rare_requests;
mod restricted_buckets;

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::Value;
use weir_chaos_tests::{
    Trial,
    faults::http_proxy::Response,
    harness::{
        fleet::{Fleet, Options},
        object_storage::Bucket,
        support::{one_node, report, run_weir, sample},
        wait::eventually,
    },
    workloads::{client::BlockingClient, synthetic_artifact::SyntheticArtifact},
};

/// Timeouts that only a hang reaches.
const TIMEOUT: Duration = Duration::from_secs(900);
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// Runs `weir archive set` for the bucket.
fn set_archive(fleet: &Fleet, bucket: &Bucket, flags: &[&str]) -> Result<()> {
    let url = bucket.url();
    let args = bucket.args();
    let mut words = vec!["archive", "set", &url];
    words.extend(args.iter().map(String::as_str));
    words.extend(flags);
    run_weir(fleet, 0, &words).map(drop)
}

fn sync(fleet: &Fleet) -> Result<()> {
    run_weir(fleet, 0, &["archive", "sync"]).map(drop)
}

fn push_and_pin(fleet: &Fleet, artifact: &SyntheticArtifact) -> Result<()> {
    artifact.push(&BlockingClient::of(fleet.node(0))?)?;
    run_weir(fleet, 0, &["ref", "pin", &artifact.uri]).map(drop)
}

/// Returns `true` if the artifact is archived. Fails if its ref does not exist.
fn is_archived(fleet: &Fleet, artifact: &SyntheticArtifact) -> Result<bool> {
    let mut rows = fleet.refs(0)?;
    rows.retain(|row| row.uri == artifact.uri);
    ensure!(rows.len() == 1, "{} has {} refs", artifact.uri, rows.len());
    Ok(rows[0].archive != 0)
}

/// Waits until the cluster archives a ref by itself, without `weir archive sync`.
fn wait_archived(fleet: &Fleet, artifact: &SyntheticArtifact) -> Result<()> {
    eventually(
        format!("{} to be archived", artifact.uri),
        STEP_TIMEOUT,
        || {
            ensure!(is_archived(fleet, artifact)?, "{}", status(fleet)?);
            Ok(())
        },
    )
}

fn status(fleet: &Fleet) -> Result<Value> {
    Ok(report(fleet, 0, &["archive", "status"])?.1)
}

/// Waits until `weir archive status` satisfies a condition.
fn wait_status(fleet: &Fleet, what: &str, is_met: impl Fn(&Value) -> bool) -> Result<()> {
    eventually(what, STEP_TIMEOUT, || {
        let status = status(fleet)?;
        ensure!(is_met(&status), "{status}");
        Ok(())
    })
}

/// Fails unless `weir archive verify` checks at least one pack and finds no damage.
fn ensure_intact(fleet: &Fleet) -> Result<()> {
    let (exit, found) = report(fleet, 0, &["archive", "verify"])?;
    let has_packs = found["packs"].as_u64() > Some(0);
    ensure!(exit.success() && has_packs, "{exit}: {found}");
    Ok(())
}

/// Returns an artifact with one file that is too small to be chunked.
fn release(uri: &str, seed: u64) -> SyntheticArtifact {
    SyntheticArtifact::new(uri, [sample(seed, 50_000)])
}

/// Starts a cluster of one node and archives these releases, each in its own pack.
fn cluster_with(trial: &Trial, bucket: &Bucket, releases: &[&SyntheticArtifact]) -> Result<Fleet> {
    let fleet = Fleet::on_loopback(trial, one_node(false))?;
    set_archive(&fleet, bucket, &[])?;
    for release in releases {
        push_and_pin(&fleet, release)?;
        sync(&fleet)?;
    }
    Ok(fleet)
}

/// Starts a new cluster of one node from the bucket alone.
fn restore_one_node(trial: &Trial, bucket: &Bucket) -> Result<Fleet> {
    let url = bucket.url();
    let args = bucket.args();
    let mut words = vec!["--restore", &url];
    words.extend(args.iter().map(String::as_str));
    let options = Options {
        directory: "restored",
        ..one_node(false)
    };
    Fleet::restored(trial, options, &words)
}

fn s3_error(status: u16, code: &str) -> Response {
    let body = format!("<Error><Code>{code}</Code><Message>A test.</Message></Error>");
    Response {
        status,
        body: body.into(),
    }
}
