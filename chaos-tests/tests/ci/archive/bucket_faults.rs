//! Protects: a bucket fault affects only the releases that need the faulty objects, and is never
//! mistaken for success.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    faults::http_proxy::{Request, Response},
    harness::{
        fleet::{Fleet, Options},
        object_storage::{Bucket, SharedStorage},
        program,
        support::{ensure_contains, run_weir, sample},
        wait::eventually,
    },
    workloads::{client::BlockingClient, synthetic_artifact::SyntheticArtifact},
};

use super::{
    STEP_TIMEOUT, TIMEOUT, cluster_with, push_and_pin, release, restore_one_node, s3_error, sync,
};

/// Duration of the throttling. It outlasts the quick retries of a failed request.
const THROTTLED: Duration = Duration::from_secs(2);

#[test]
fn an_unreadable_pack_affects_only_its_own_release() {
    SharedStorage::run_trial("unreadable-pack", TIMEOUT, |trial, bucket| {
        let (proxy, proxied) = bucket.behind_proxy()?;
        let old = release("urn:old", 1);
        let new = release("urn:new", 2);
        let lost = cluster_with(trial, &proxied, &[&old])?;
        let (cold, _) = bucket.list("packs/")?.pop().context("no pack")?;
        push_and_pin(&lost, &new)?;
        sync(&lost)?;
        drop(lost);

        proxy.intercept(move |request| {
            request
                .target
                .ends_with(&cold)
                .then(|| s3_error(403, "InvalidObjectState"))
        });
        let fleet = restore_one_node(trial, &proxied)?;
        let client = BlockingClient::of(fleet.node(0))?;
        eventually("the intact release", STEP_TIMEOUT, || new.pull(&client))?;
        ensure!(old.pull(&client).is_err(), "the fault has no effect");

        proxy.intercept(|_| None);
        eventually("the other release", STEP_TIMEOUT, || old.pull(&client))
    });
}

#[test]
fn a_truncated_listing_is_not_treated_as_complete() {
    SharedStorage::run_trial("truncated-listing", TIMEOUT, |trial, bucket| {
        let (proxy, proxied) = bucket.behind_proxy()?;
        let releases = [1, 2, 3, 4].map(|seed| release(&format!("urn:v{seed}"), seed));
        drop(cluster_with(trial, &proxied, &releases.each_ref())?);

        let bucket = bucket.clone();
        proxy.intercept(move |request| list_in_version_1(&bucket, request));
        let fleet = match restore_one_node(trial, &proxied) {
            Ok(fleet) => fleet,
            Err(error) => return ensure_contains(&format!("{error:#}"), "ListObjectsV2"),
        };
        let client = BlockingClient::of(fleet.node(0))?;
        for release in &releases {
            eventually(&release.uri, STEP_TIMEOUT, || release.pull(&client))?;
        }
        Ok(())
    });
}

/// Responds to a listing as a server without ListObjectsV2 does, with pages of two keys and no
/// continuation token.
fn list_in_version_1(bucket: &Bucket, request: &Request) -> Option<Response> {
    let (_, query) = request.target.split_once('?')?;
    let parameter = |name| query.split('&').find(|part| part.starts_with(name));
    let marker = parameter("marker=").map_or(String::new(), |parameter| format!("{parameter}&"));
    let query = format!("?{marker}max-keys=2&{}", parameter("prefix=")?);
    Some(match bucket.request(&query.replace('/', "%2F"), &[]) {
        Ok(body) => Response { status: 200, body },
        Err(_) => s3_error(500, "InternalError"),
    })
}

#[test]
fn a_throttled_bucket_slows_a_pull_and_does_not_fail_it() {
    SharedStorage::run_trial("throttled-bucket", TIMEOUT, |trial, bucket| {
        let (proxy, proxied) = bucket.behind_proxy()?;
        let large = SyntheticArtifact::new("urn:large", [sample(1, 3_000_000)]);
        drop(cluster_with(trial, &proxied, &[&large])?);

        let start = Arc::new(OnceLock::new());
        let began = Arc::clone(&start);
        proxy.intercept(move |request| {
            // Only a read of the file has such a long range, so the pull has started.
            if range_bytes(request) > Some(200_000) {
                began.get_or_init(Instant::now);
            }
            (began.get()?.elapsed() < THROTTLED).then(|| s3_error(503, "SlowDown"))
        });
        let fleet = restore_one_node(trial, &proxied)?;
        let client = BlockingClient::of(fleet.node(0))?;
        eventually("a hit", STEP_TIMEOUT, || large.fetch(&client))?;
        large.read(&client)?;
        ensure!(start.get().is_some(), "no request was throttled");
        Ok(())
    });
}

fn range_bytes(request: &Request) -> Option<u64> {
    let range = request.headers.get("range")?.strip_prefix("bytes=")?;
    let (first, last) = range.split_once('-')?;
    Some(last.parse::<u64>().ok()? - first.parse::<u64>().ok()? + 1)
}

#[test]
fn status_names_a_node_that_cannot_read_the_bucket() {
    SharedStorage::run_trial("node-without-bucket", TIMEOUT, |trial, bucket| {
        let mut fleet = Fleet::on_loopback(trial, Options::plain())?;
        let keys = |fleet: &Fleet, node| fleet.node(node).dir.join("bucket.ini");
        for node in 0..3 {
            fs::copy(bucket.credentials_file(), keys(&fleet, node))?;
            run_in_own_directory(&mut fleet, node)?;
        }
        fleet.stop_all(&[0, 1, 2])?;
        fleet.start_all(&[0, 1, 2])?;
        fleet.wait_leader()?;
        let url = bucket.url();
        let endpoint = bucket.endpoint();
        let options = [
            "--endpoint",
            &endpoint,
            "--credentials",
            "/proc/self/cwd/bucket.ini",
        ];
        run_weir(
            &fleet,
            0,
            &[&["archive", "set", &url], &options[..]].concat(),
        )?;
        sync(&fleet)?;

        let follower = (fleet.wait_leader()? + 1) % 3;
        fs::remove_file(keys(&fleet, follower))?;
        fleet.stop(follower)?;
        fleet.start_all(&[follower])?;
        let name = &fleet.node(follower).name;
        let other = (follower + 1) % 3;
        eventually("status to name the node", STEP_TIMEOUT, || {
            let status = run_weir(&fleet, other, &["status"])?;
            let names_it = |line: &str| line.contains(name) && line.contains("bucket");
            ensure!(
                status.contains("degraded") && status.lines().any(names_it),
                "{status}"
            );
            Ok(())
        })?;

        fs::copy(bucket.credentials_file(), keys(&fleet, follower))?;
        eventually("a healthy cluster", STEP_TIMEOUT, || {
            run_weir(&fleet, other, &["status", "--check"])
        })?;
        Ok(())
    });
}

/// Makes a node run in its own directory from its next start. A path below `/proc/self/cwd` then
/// names a different file on each node, as a path does on separate machines.
fn run_in_own_directory(fleet: &mut Fleet, node: usize) -> Result<()> {
    let dir = &fleet.node(node).dir;
    let weir = program::weir(fleet.trial())?.canonicalize()?;
    let script = dir.join("weir");
    fs::write(
        &script,
        format!("#!/bin/sh\ncd {dir:?} && exec {weir:?} \"$@\"\n"),
    )?;
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
    fleet.set_program(node, Some(&script));
    Ok(())
}
