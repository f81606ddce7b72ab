//! Protects: requests that only a take-over, a large backup or a new leader needs are tried in
//! advance, and work on services that differ from Amazon S3.

use anyhow::{Context, ensure};
use serde_json::Value;
use weir_chaos_tests::{
    faults::http_proxy::{Request, Response},
    harness::{
        fleet::{Fleet, Options},
        object_storage::SharedStorage,
        support::{ensure_contains, one_node, run_weir},
        wait::{eventually, until},
    },
};

use super::{
    STEP_TIMEOUT, TIMEOUT, cluster_with, ensure_intact, release, restore_one_node, s3_error,
    set_archive, sync,
};

type Matcher = fn(&Request) -> bool;

#[test]
fn archive_set_names_the_request_that_fails_and_leaves_nothing_behind() {
    SharedStorage::run_trial("archive-probe", TIMEOUT, |trial, bucket| {
        let (proxy, proxied) = bucket.behind_proxy()?;
        let fleet = Fleet::on_loopback(trial, one_node(false))?;
        let cases: [(&str, u16, Matcher); 8] = [
            ("conditional", 403, |request| {
                request.headers.contains_key("if-none-match")
            }),
            ("take-over", 403, |request| {
                request.headers.contains_key("if-match")
            }),
            ("a range", 501, |request| {
                request.headers.contains_key("range")
            }),
            ("listing", 403, |request| {
                request.target.contains("probes%2F")
            }),
            ("multipart", 501, |request| {
                request.target.contains("partNumber=")
            }),
            ("multipart", 403, |request| {
                request.method == "POST" && request.target.contains("uploadId=")
            }),
            ("packs/", 403, |request| request.target.contains("/packs/")),
            ("backups/", 403, |request| {
                request.target.contains("/backups/")
            }),
        ];
        for (cause, status, fails) in cases {
            proxy.intercept(move |request| fails(request).then(|| s3_error(status, "Test")));
            let error = set_archive(&fleet, &proxied, &[]).err().context(cause)?;
            ensure_contains(&format!("{error:#}"), cause)?;
            let left = bucket.list("")?;
            ensure!(left.is_empty(), "{cause}: {left:?}");
        }
        ensure!(fleet.status(0)?["archive"].is_null(), "the archive is set");

        proxy.intercept(|_| None);
        set_archive(&fleet, &proxied, &[])?;
        ensure!(
            bucket.list("probes/")?.is_empty(),
            "probe objects were left behind"
        );
        Ok(())
    });
}

#[test]
fn an_existing_archive_adapts_to_ceph_and_r2_and_can_be_taken_over() {
    SharedStorage::run_trial("archive-dialects", TIMEOUT, |trial, bucket| {
        let (proxy, proxied) = bucket.behind_proxy()?;
        let mut lost = cluster_with(trial, &proxied, &[&release("urn:v1", 1)])?;
        lost.stop(0)?;
        let mut marker: Value = serde_json::from_slice(&bucket.read("archive.json")?)?;
        marker["weir_archive"] = 1.into();
        bucket.write("archive.json", marker.to_string().as_bytes())?;

        proxy.intercept(reject_like_ceph_and_r2);
        lost.start_all(&[0])?;
        lost.wait_leader()?;
        sync(&lost)?;
        until("a part without a checksum", STEP_TIMEOUT, || {
            let mut requests = proxy.take_requests().into_iter();
            Ok(requests
                .find(|request| is_part(request) && reject_like_ceph_and_r2(request).is_none()))
        })?;
        drop(lost);

        trial.step("a restored cluster only reads until it takes the archive over");
        proxy.take_requests();
        let fleet = restore_one_node(trial, &proxied)?;
        set_archive(&fleet, &proxied, &[])?;
        ensure_intact(&fleet)?;
        let write = proxy.take_requests().into_iter().find(is_write);
        ensure!(write.is_none(), "{write:?}");
        set_archive(&fleet, &proxied, &["--take-over"])?;
        let mut requests = proxy.take_requests().into_iter();
        let claim =
            requests.rfind(|request| is_write(request) && request.target.ends_with("archive.json"));
        let claim = claim.context("the marker was not written")?;
        ensure!(claim.headers.contains_key("if-match"), "{claim:?}");
        sync(&fleet)
    });
}

#[test]
fn status_names_a_follower_that_starts_without_the_permission_to_write_backups() {
    SharedStorage::run_trial("follower-cannot-write", TIMEOUT, |trial, bucket| {
        let (proxy, proxied) = bucket.behind_proxy()?;
        let mut fleet = Fleet::on_loopback(trial, Options::plain())?;
        set_archive(&fleet, &proxied, &[])?;
        sync(&fleet)?;

        let leader = fleet.wait_leader()?;
        let follower = (leader + 1) % 3;
        fleet.stop(follower)?;
        proxy.intercept(|request| {
            (is_write(request) && request.target.contains("/backups/"))
                .then(|| s3_error(403, "AccessDenied"))
        });
        fleet.start_all(&[follower])?;
        let words = [&fleet.node(follower).name, "cannot write backups", "denied"];
        eventually("status to name the node", STEP_TIMEOUT, || {
            let status = run_weir(&fleet, leader, &["status"])?;
            let names_it = |line: &str| words.iter().all(|word| line.contains(word));
            ensure!(status.lines().any(names_it), "{status}");
            ensure_contains(&status, "degraded")
        })?;

        proxy.intercept(|_| None);
        eventually("a healthy cluster", STEP_TIMEOUT, || {
            run_weir(&fleet, leader, &["status", "--check"])
        })?;
        let left = bucket.list("backups/probe")?;
        ensure!(left.is_empty(), "{left:?}");
        Ok(())
    });
}

fn reject_like_ceph_and_r2(request: &Request) -> Option<Response> {
    if is_part(request) && request.headers.contains_key("x-amz-checksum-sha256") {
        return Some(s3_error(501, "NotImplemented"));
    }
    let is_quoted = request.headers.get("if-match")?.contains('"');
    is_quoted.then(|| s3_error(412, "PreconditionFailed"))
}

fn is_part(request: &Request) -> bool {
    request.target.contains("partNumber=")
}

fn is_write(request: &Request) -> bool {
    ["PUT", "POST"].contains(&request.method.as_str())
}
