//! Protects: whoever may pull can find out why a build missed, within their own instances, and all
//! explanations agree on a removal.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::json;
use weir_chaos_tests::{
    Trial,
    harness::{
        support::{ensure_contains, run_weir, sample, write_file},
        wait::eventually,
    },
    workloads::{load::content::Digest, synthetic_artifact::Element},
};

use super::{STEP_TIMEOUT, TIMEOUT, Visitor, start_public};

const RULES: &str = "
instance = [
    { name = 'os', cas = 'shared' },
    { name = 'firmware', cas = 'isolated' },
    { name = 'firmware/mr', fallback = 'firmware' },
]
rule = [
  { who = 'token:ci:*', claims = { ref_protected = true }, instance = ['os', 'firmware'], may = 'push' },
  { who = 'token:ci:*', claims = { project_id = 22 }, instance = 'firmware', may = 'pull' },
  { who = 'anyone', instance = 'os', may = 'pull' },
]";

#[test]
fn developers_and_visitors_explain_the_misses_of_their_instances() {
    Trial::run("explanations", TIMEOUT, |trial| {
        let (fleet, issuer) = start_public(trial, RULES)?;
        let runner = |id: u64| {
            let token = issuer.job_token(json!({"ref_protected": "true", "runner_id": id}))?;
            anyhow::Ok(Visitor::of(&fleet, 0)?.with_token(&token))
        };
        let [kept, removed, reverted] =
            ["kept", "removed", "reverted"].map(|name| Element::named(name).strong_uri());
        for instance in ["os", "firmware"] {
            for (id, uri) in [
                (1, &*kept),
                (1, &removed),
                (1, "https://host/a?secret"),
                (2, &reverted),
            ] {
                runner(id)?.push(instance, uri, &sample(id, 100))?;
            }
        }
        let action = Digest::of(b"action").hex();
        runner(1)?.put(&format!("/firmware/ac/{action}"), "\x2a\x04main")?;
        run_weir(
            &fleet,
            0,
            &[
                "ref",
                "pin",
                &kept,
                "--name",
                "4.2",
                "--note",
                "confidential",
            ],
        )?;
        run_weir(&fleet, 0, &["ref", "rm", &removed])?;
        run_weir(
            &fleet,
            0,
            &["revert", "--by", "runner:ci:2", "--since", "1h", "--yes"],
        )?;

        let token = issuer.job_token(json!({"project_id": 22}))?;
        let token_file = write_file(trial, "developer.token", &token)?;
        let ca = fleet.certificate("ca.pem").display().to_string();
        let run = |credentials: &[&str], words: &[&str]| -> Result<String> {
            let words = [
                words,
                credentials,
                &["--node", &fleet.node(0).client, "--ca", &ca],
            ]
            .concat();
            fleet.weir(0, &words, STEP_TIMEOUT)
        };
        let developer = |words: &[&str]| run(&["--token-file", &token_file], words);
        let visitor = Visitor::of(&fleet, 0)?.with_token(&token);
        // The explanations also cover the fallback of the build's instance.
        let instance = "firmware/mr/22/7";
        ensure_contains(
            &developer(&["ac", "explain", &action, "--instance", instance])?,
            "a hit",
        )?;
        ensure_contains(
            &developer(&["ref", "explain", &kept, "--instance", instance])?,
            "4.2",
        )?;
        for uri in [&removed, &reverted] {
            visitor.fetch(instance, uri)?;
        }
        // A node that was away has no log of the removals.
        for has_log in [true, false] {
            let page = eventually("the build's page", STEP_TIMEOUT, || {
                let list = visitor.get("/ui/builds")?.into_body();
                let links = list
                    .split("href=\"./")
                    .filter_map(|part| part.split('"').next());
                let link = links
                    .filter(|link| link.starts_with("build?"))
                    .find(|link| link.contains("mr%2F22"));
                let page = visitor.get(&format!(
                    "/ui/{}",
                    link.unwrap_or_default().replace("&amp;", "&")
                ))?;
                ensure_contains(page.body(), "reverted").map(|()| page.into_body())
            })?;
            ensure!(!page.contains("never pushed"), "{page}");
            ensure_contains(&page, "an operator removed it")?;
            for (uri, reason) in [
                (&removed, "an operator removed it"),
                (&reverted, "reverted"),
            ] {
                let explained =
                    developer(&["ref", "explain", uri, "--instance", instance, "--json"])?;
                ensure_contains(&explained, &format!("\"why\":\"{reason}\""))?;
                let history = developer(&[
                    "history",
                    uri,
                    "--since",
                    "1h",
                    "--instance",
                    "firmware",
                    "--json",
                ])?;
                ensure_contains(&history, &format!("\"reason\":\"{reason}\""))?;
            }
            if has_log {
                fs::remove_file(fleet.node(0).data().join("removed/new.jsonl"))?;
            }
        }

        ensure_contains(&developer(&["ref", "list"])?, "secret")?;
        for words in [
            &["ref", "explain", "*", "--json"][..],
            &["history", "--json"],
        ] {
            let printed = run(&[], words)?;
            ensure_contains(&printed, &reverted).and(ensure_contains(&printed, "4.2"))?;
            for private in ["firmware", "secret", "confidential", "127.0.0.1"] {
                ensure!(!printed.contains(private), "{private}: {printed}");
            }
        }
        ensure!(run(&[], &["ac", "explain", &action, "--instance", "firmware"]).is_err());
        ensure!(
            developer(&["status"]).is_err() && developer(&["ref", "list", "--pin", "c*"]).is_err()
        );
        Ok(())
    });
}
