//! Protects: the `docker run` commands of version 1.2 still create a cluster, but never create a
//! second one unnoticed. None of their options is silently ignored on a used volume.

use anyhow::Result;
use weir_chaos_tests::{Trial, harness::support::ensure_contains};

use crate::{
    TIMEOUT,
    deployment::{Deployment, WORKSTATION, with_machines},
    runner::Runner,
};

/// Runs a script in which `weir` runs in the container of `cache-1`, and checks its output.
fn check(runner: &Runner<Deployment>, script: &str, expected: &[&str]) -> Result<()> {
    let functions = r#"weir() { ssh cache-1 docker exec weir weir "$@"; }
        await() { until weir status | grep -q -e "$1"; do sleep 0.2; done; weir status; }"#;
    runner.trial.step(script);
    let output = runner.run(WORKSTATION, &format!("{functions}\n{script}"))?;
    expected
        .iter()
        .try_for_each(|text| ensure_contains(&output, text))
}

#[test]
fn an_empty_volume_creates_no_unnoticed_second_cluster() {
    Trial::run("docs-second-cluster", TIMEOUT, |trial| {
        with_machines(trial, None, None, |runner| {
            runner
                .site
                .set_records("cache.example.com cache-1 cache-2")?;
            let deploy = "format-volume cache-1; format-volume cache-2
                run-container 1 --env=WEIR_PRIVATE=true weir; weir ready --certificate --wait 2m
                WEIR_JOIN_TOKEN=$(weir join-token create) run-container 2 --env=WEIR_JOIN_TOKEN weir
                await 'every blob has 2 copies'";
            check(runner, deploy, &["anonymous clients may do nothing"])?;

            let in_use = "a cluster already responds under cache.example.com, at 10.0.2.5:443";
            check(runner, "restart-empty cache-1", &[in_use])?;
            check(runner, "! weir init", &[in_use])?;

            // DNS no longer reveals the other node, but that node still connects to this one.
            runner.site.set_records("cache.example.com cache-1")?;
            let found = "ssh cache-1 'docker stop weir && docker start weir'
                weir ready --quorum --certificate --wait 2m; await 'call cache-1 as their member'";
            check(runner, found, &["degraded · 1 node"])
        })
    });
}

#[test]
fn options_for_a_new_cluster_are_reported_on_a_used_volume() {
    Trial::run("docs-start-options", TIMEOUT, |trial| {
        with_machines(trial, None, None, |runner| {
            runner.site.set_records("cache.example.com cache-1")?;
            let open = "format-volume cache-1; run-container 1 --env=WEIR_PUBLIC=true weir
                weir ready --certificate --wait 2m; await 'clients may pull'; ! check-closed";
            check(runner, open, &["anonymous clients may pull"])?;

            let restart = "echo '# other rules' > ../cache-1/secrets/rules
                run-container 1 --env=WEIR_PRIVATE=true --env=WEIR_SETTINGS=lease=7h \\
                    --env=WEIR_ACCESS=/run/secrets/rules --env=WEIR_JOIN_TOKEN=unused weir
                weir ready --quorum --wait 2m; await WEIR_PRIVATE";
            let expected = [
                "WEIR_PRIVATE applies only to a new cluster",
                "does not have lease=7h",
                "WEIR_ACCESS applies only to a new cluster",
                "WEIR_JOIN_TOKEN has no effect",
            ];
            check(runner, restart, &expected)?;

            let resolve = "weir settings set lease=7h
                while weir status | grep -q lease=; do sleep 0.2; done; weir status";
            check(runner, resolve, &["WEIR_ACCESS"])
        })
    });
}

#[test]
fn a_cluster_that_was_created_private_can_be_opened_by_its_rules() {
    Trial::run("docs-opened", TIMEOUT, |trial| {
        with_machines(trial, None, None, |runner| {
            let open = r#"format-volume cache-1; run-container 1 --env=WEIR_PRIVATE=true weir
                weir ready --quorum --wait 2m; check-closed
                echo 'rule = [{ who = "anyone", may = "pull" }]' | weir access set - --yes
                await 'WEIR_PRIVATE applies only'; ! check-closed"#;
            check(runner, open, &["anonymous clients may pull"])
        })
    });
}
