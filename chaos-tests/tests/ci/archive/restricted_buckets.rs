//! Protects: the archive works in buckets with Object Lock or without the permission to delete, and
//! a purge reports what such a bucket still holds.

use std::{thread, time::Duration};

use anyhow::{Context, Result, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use sha2::{Digest as _, Sha256};
use weir_chaos_tests::{
    harness::{
        object_storage::{Bucket, SharedStorage},
        support::{ensure_contains, run_weir},
        wait::{eventually, until},
    },
    workloads::load::content::Digest,
};

use super::{
    STEP_TIMEOUT, TIMEOUT, cluster_with, ensure_intact, push_and_pin, release, s3_error,
    set_archive, status, sync, wait_archived,
};

/// Time for the first three retries of a failed round.
const IDLE: Duration = Duration::from_secs(15);

/// Amazon S3 requires a checksum in a bucket with a default retention period. SeaweedFS does not.
#[test]
fn every_upload_has_the_checksum_that_object_lock_requires() {
    SharedStorage::run_trial("checksums", TIMEOUT, |trial, bucket| {
        let (proxy, proxied) = bucket.behind_proxy()?;
        proxy.intercept(|request| {
            let is_checksum =
                |name: &String| name == "content-md5" || name.starts_with("x-amz-checksum-");
            let is_rejected = request.method == "PUT" && !request.headers.keys().any(is_checksum);
            is_rejected.then(|| s3_error(400, "InvalidRequest"))
        });
        ensure_intact(&cluster_with(trial, &proxied, &[&release("urn:v1", 1)])?)
    });
}

#[test]
fn a_bucket_that_denies_deletions_is_not_flooded_with_backups() {
    SharedStorage::run_trial("denied-deletions", TIMEOUT, |trial, bucket| {
        let (proxy, proxied) = bucket.behind_proxy()?;
        proxy.intercept(|request| {
            (request.method == "DELETE").then(|| s3_error(403, "AccessDenied"))
        });
        let old = release("urn:old", 1);
        let new = release("urn:new", 2);
        let fleet = cluster_with(trial, &proxied, &[&old])?;
        set_archive(&fleet, &proxied, &["--grace", "1s"])?;
        let (pack, _) = bucket.list("packs/")?.pop().context("no pack")?;
        run_weir(&fleet, 0, &["ref", "unpin", &old.uri])?;
        until("a denied deletion of the pack", STEP_TIMEOUT, || {
            sync(&fleet)?;
            let mut requests = proxy.take_requests().into_iter();
            Ok(requests
                .find(|request| request.method == "DELETE" && request.target.ends_with(&pack)))
        })?;

        let before = bucket.list("backups/")?;
        thread::sleep(IDLE);
        let after = bucket.list("backups/")?;
        ensure!(
            after.len() <= before.len() + 1,
            "{before:?} became {after:?}"
        );
        push_and_pin(&fleet, &new)?;
        wait_archived(&fleet, &new)
    });
}

#[test]
fn a_purge_stays_pending_and_names_a_locked_pack_until_its_version_is_deleted() {
    SharedStorage::run_trial("locked-pack", TIMEOUT, |trial, bucket| {
        let bucket = bucket.create_with_object_lock("locked")?;
        let leaky = release("urn:leaky", 1);
        let fleet = cluster_with(trial, &bucket, &[&leaky])?;
        let (pack, _) = bucket.list("packs/")?.pop().context("no pack")?;
        set_legal_hold(&bucket, &pack, "ON")?;

        let hash = Digest::of(&leaky.files[0]).hex();
        let admin = &fleet.node(0).admin;
        let purge = ["blob", "purge", &hash, "--yes", "--include-pinned"];
        let purge = [&purge[..], &["--node", admin]].concat();
        // Each attempt is a new purge, so its timeout must grow until a slow bucket's round fits.
        let mut seconds = 5;
        eventually("the purge to name the pack", STEP_TIMEOUT, || {
            let timeout = format!("--timeout={seconds}s");
            seconds *= 2;
            let words = [&purge[..], &[timeout.as_str()]].concat();
            let (exit, printed) = fleet.spawn_weir(0, &words)?.end(STEP_TIMEOUT)?;
            assert_eq!(exit.code(), Some(3), "{printed}");
            ensure_contains(&printed, &pack)
        })?;
        ensure!(
            status(&fleet)?["purge_pending"] == true,
            "the purge has ended"
        );
        ensure!(has_version(&bucket, &pack)?, "the lock has no effect");

        set_legal_hold(&bucket, &pack, "OFF")?;
        sync(&fleet)?;
        eventually("the end of the purge", STEP_TIMEOUT, || {
            fleet.weir(0, &purge, STEP_TIMEOUT)
        })?;
        ensure!(!has_version(&bucket, &pack)?, "the pack is only hidden");
        Ok(())
    });
}

fn set_legal_hold(bucket: &Bucket, name: &str, state: &str) -> Result<()> {
    let body = format!(
        "<LegalHold xmlns='http://s3.amazonaws.com/doc/2006-03-01/'><Status>{state}</Status></LegalHold>"
    );
    let checksum = BASE64_STANDARD.encode(Sha256::digest(&body));
    let options = [
        "--request",
        "PUT",
        "--header",
        &format!("x-amz-checksum-sha256: {checksum}"),
        "--header",
        "content-type: application/xml",
        "--data",
        &body,
    ];
    bucket
        .request(&(bucket.path(name) + "?legal-hold="), &options)
        .map(drop)
}

/// Returns `true` if the bucket has the bytes of an object, even behind a delete marker.
fn has_version(bucket: &Bucket, name: &str) -> Result<bool> {
    let listing = String::from_utf8(bucket.request("?versions=", &[])?)?;
    let mut versions = listing.split("<Version>").skip(1);
    Ok(versions.any(|version| {
        version
            .split("</Version>")
            .next()
            .is_some_and(|part| part.contains(name))
    }))
}
