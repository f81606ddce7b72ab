//! Protects: a merge request reads what main has, changes none of it, and displaces none of it.

use anyhow::{Result, ensure};
use bytes::Bytes;
use prost::Message;
use serde_json::json;
use tonic::Code;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        oidc_issuer::Issuer,
        support::{documents, ensure_contains, one_node, run_weir, sample, set_rules, weir_fails},
        wait::eventually,
    },
    workloads::{load::content::Digest, requests},
};

use super::{STEP_TIMEOUT, TIMEOUT, Visitor, trusting};

const RULES: &str = "
instance = [{ name = 'os', cas = 'isolated' }, { name = 'os/mr', fallback = 'os' }]
rule = [
  { who = 'token:ci:*', claims = { ref_protected = true }, instance = ['os', 'kv/os'], may = 'push' },
  { who = 'token:ci:*', claims = {}, instance = ['os/mr/{user_id}', 'kv/os/mr/{user_id}'], may = 'push' },
  { who = 'token:ci:*', claims = { project_id = 1 }, instance = ['os', 'kv/os'], may = 'pull' },
]";

impl Visitor {
    pub(super) fn put(&self, path: &str, body: impl Into<Bytes>) -> Result<()> {
        let response = self.send(&format!("PUT {path}"), body)?;
        ensure!(response.status().is_success(), "{path}: {response:?}");
        Ok(())
    }

    /// Uploads a blob, and points a ref at it.
    pub(super) fn push(&self, instance: &str, uri: &str, blob: &Bytes) -> Result<()> {
        self.put(&blob_path(instance, blob), blob.clone())?;
        let mut push = requests::push(&[uri], Digest::of(blob));
        push.instance_name = instance.into();
        ensure!(
            self.call(
                "/build.bazel.remote.asset.v1.Push/PushBlob",
                &push.encode_to_vec()
            )? == Code::Ok
        );
        Ok(())
    }

    pub(super) fn fetch(&self, instance: &str, uri: &str) -> Result<Code> {
        let mut fetch = requests::fetch(&[uri]);
        fetch.instance_name = instance.into();
        self.call(
            "/build.bazel.remote.asset.v1.Fetch/FetchBlob",
            &fetch.encode_to_vec(),
        )
    }
}

fn blob_path(instance: &str, blob: &[u8]) -> String {
    format!("/{instance}/cas/{}", Digest::of(blob).hex())
}

/// Returns the jobs of main on two runners, of a merge request, and of somebody who may not read
/// main.
fn jobs(fleet: &Fleet, issuer: &Issuer) -> Result<[Visitor; 4]> {
    set_rules(fleet, &(trusting(fleet, issuer) + RULES))?;
    let job = |claims| anyhow::Ok(Visitor::of(fleet, 0)?.with_token(&issuer.job_token(claims)?));
    Ok([
        job(json!({"ref_protected": "true", "runner_id": 1}))?,
        job(json!({"ref_protected": "true", "runner_id": 2, "job_id": "77"}))?,
        job(json!({"project_id": 1, "user_id": 7}))?,
        job(json!({"user_id": 8}))?,
    ])
}

#[test]
fn lookups_fall_back_but_writes_and_pins_do_not() {
    Trial::run("fallback", TIMEOUT, |trial| {
        let fleet = Fleet::on_loopback(trial, one_node(false))?;
        let issuer = Issuer::start_provider(trial)?;
        let [main, _, request, outsider] = jobs(&fleet, &issuer)?;
        fleet.set_retention("[[rule]]\nname = 'all'\nkeep = 'forever'")?;
        let blob = sample(1, 100);
        let action = format!("ac/{}", Digest::of(b"action").hex());
        main.push("os", "urn:main", &blob)?;
        request.push("os/mr/7", "urn:own", &sample(2, 100))?;
        ensure!(
            request.fetch("os/mr/7", "urn:main")? == Code::Ok
                && main.fetch("os", "urn:own")? == Code::NotFound
        );
        ensure!(request.get(&blob_path("os/mr/7", &blob))?.status() == 200);
        ensure!(outsider.get(&blob_path("os/mr/8", &blob))?.status() == 403);
        ensure!(request.push("os/mr/8", "urn:own", &blob).is_err());

        // The bodies are also action results, with the text as their standard output.
        for (there, here) in [
            (format!("/os/{action}"), format!("/os/mr/7/{action}")),
            ("/kv/os/key".into(), "/kv/os~mr~7/key".into()),
            (
                "/kv/os/v8/artifacts/ab".into(),
                "/kv/os~mr~7/v8/artifacts/ab".into(),
            ),
        ] {
            request.put(&here, "\x2a\x04mine")?;
            ensure_contains(request.get(&here)?.body(), "mine")?;
            ensure!(main.get(&there)?.status() == 404);
            ensure!(request.put(&there, "\x2a\x04evil").is_err());
            // Values are ordered by the second of their write.
            eventually("main's entry", STEP_TIMEOUT, || {
                main.put(&there, "\x2a\x04main")?;
                ensure_contains(request.get(&here)?.body(), "main")
            })?;
            // Main's success of an action stays, whereas the later of two values is served.
            request.put(&here, "\x2a\x04next")?;
            let expected = if here.contains("/ac/") {
                "main"
            } else {
                "next"
            };
            ensure_contains(request.get(&here)?.body(), expected)
                .and(ensure_contains(main.get(&there)?.body(), "main"))?;
        }
        // Main's result begins with the exit code 1.
        let action = format!("ac/{}", Digest::of(b"fails").hex());
        main.put(&format!("/os/{action}"), "\x20\x01\x2a\x04main")?;
        ensure_contains(request.get(&format!("/os/mr/7/{action}"))?.body(), "main")?;
        request.put(&format!("/os/mr/7/{action}"), "\x2a\x04mine")?;
        ensure_contains(request.get(&format!("/os/mr/7/{action}"))?.body(), "mine")?;

        request.send("DELETE /kv/os~mr~7/key", "")?;
        ensure!(
            request.get("/kv/os~mr~7/key")?.status() == 404
                && main.get("/kv/os/key")?.status() == 200
        );
        ensure!(outsider.get("/kv/os~mr~8/key")?.status() == 403);

        for command in ["pin", "verify"] {
            weir_fails(
                &fleet,
                0,
                &["ref", command, "urn:main", "--instance", "os/mr/7"],
                "no ref",
            )?;
        }
        let refs = documents(&fleet, &["ref", "list"])?;
        ensure!(
            refs[0]["kept_by"] == json!(["all"]) && refs[1]["kept_by"] == json!([]),
            "{refs:?}"
        );
        Ok(())
    });
}

#[test]
fn one_faulty_runner_is_reverted() {
    Trial::run("faulty-runner", TIMEOUT, |trial| {
        let fleet = Fleet::on_loopback(trial, one_node(false))?;
        let issuer = Issuer::start_provider(trial)?;
        let [healthy, faulty, ..] = jobs(&fleet, &issuer)?;
        for (number, runner) in [(1, &healthy), (2, &faulty)] {
            runner.push("os", "urn:app", &sample(number, 100))?;
            runner.put(&format!("/kv/os/{number}"), "value")?;
        }
        ensure_contains(
            &run_weir(&fleet, 0, &["history", "urn:app"])?,
            "(job:ci:77, runner:ci:2)",
        )?;
        run_weir(
            &fleet,
            0,
            &["revert", "--by", "runner:ci:2", "--since", "1h", "--yes"],
        )?;
        let refs = documents(&fleet, &["ref", "list"])?;
        ensure!(
            refs[0]["pusher_details"] == json!(["runner:ci:1"]),
            "{refs:?}"
        );
        ensure!(
            healthy.get("/kv/os/1")?.status() == 200 && healthy.get("/kv/os/2")?.status() == 404
        );
        Ok(())
    });
}

#[test]
fn merge_requests_are_evicted_before_older_builds_of_main() {
    Trial::run("demotion", TIMEOUT, |trial| {
        let settings = [
            "store.capacity=48MiB",
            "store.segment_bytes=1MiB",
            "api.chunk_above_bytes=4MiB",
        ];
        let options = Options {
            settings: settings.map(String::from).into(),
            cluster: vec!["lease=5s".into()],
            ..Options::plain()
        };
        let fleet = Fleet::on_loopback(trial, options)?;
        let issuer = Issuer::start_provider(trial)?;
        let [main, _, request, _] = jobs(&fleet, &issuer)?;
        let old = [100 << 10, 2 << 20, 6 << 20].map(|size| sample(size as u64, size));
        for blob in &old {
            main.put(&blob_path("os", blob), blob.clone())?;
        }
        main.put("/kv/os/key", "value")?;
        // The merge request also uploads main's blobs, and an image that shares most chunks with
        // main's.
        let image = Bytes::from([&old[2][..], &sample(1, 1 << 20)].concat());
        for blob in old.iter().chain([&image]) {
            request.push("os/mr/7", "urn:copy", blob)?;
        }
        for round in 0..16 {
            for size in [500 << 10, 1_500 << 10, 0] {
                let blob = sample(round << 32 | size, size.max(900 << 10) as usize);
                eventually("space", STEP_TIMEOUT, || match size {
                    0 => request.put(&format!("/kv/os~mr~7/{round}"), blob.clone()),
                    _ => request.push("os/mr/7", "urn:new", &blob),
                })?;
            }
            // Leased blobs are never evicted, so the uploads must take several leases to fill a
            // store.
            std::thread::sleep(std::time::Duration::from_secs(1));
        }
        ensure!(
            request.get(&blob_path("os/mr/7", &image))?.status() == 404,
            "the image is still there"
        );
        ensure!(request.get("/kv/os~mr~7/0")?.status() == 404);
        for path in old
            .iter()
            .map(|blob| blob_path("os", blob))
            .chain(["/kv/os/key".into()])
        {
            ensure!(main.get(&path)?.status() == 200, "{path} was evicted");
        }
        let status = fleet.wait_status(0, "the evictions", |status| {
            status["nodes"][0]["usage"]["evicted_blobs"].as_u64() > Some(0)
        })?;
        let idle = status["nodes"][0]["usage"]["evicted_idle_seconds"].as_u64();
        ensure!(idle < Some(TIMEOUT.as_secs()), "idle for {idle:?} seconds");
        Ok(())
    });
}
