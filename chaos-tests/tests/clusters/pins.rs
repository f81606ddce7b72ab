//! Pins through the command line.
//!
//! Protects: CI can pin with its push credentials; backups preserve pins; a command that matches
//! nothing does not report success.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        support::{documents, ensure_contains, one_node, run_weir, sample, weir_fails, write_file},
        wait::until,
    },
    workloads::{
        client::BlockingClient, load::content::Digest, synthetic_artifact::SyntheticArtifact,
    },
};

/// Only a test that hangs reaches these timeouts.
const TIMEOUT: Duration = Duration::from_secs(600);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

fn with_refs(trial: &Trial, uris: &[&str]) -> Result<Fleet> {
    let fleet = Fleet::on_loopback(trial, one_node(false))?;
    let client = BlockingClient::of(fleet.node(0))?;
    let blob = client.upload(sample(1, 99))?;
    uris.iter().try_for_each(|uri| client.push(uri, blob))?;
    Ok(fleet)
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn verify_reports_the_fewest_copies_and_zones() {
        Trial::run("pins-verify", TIMEOUT, |trial| {
            let mut fleet = Fleet::on_loopback(trial, Options::plain())?;
            let release =
                SyntheticArtifact::new("urn:release", [sample(1, 99), sample(2, 2 << 20)]);
            release.push(&BlockingClient::of(fleet.node(0))?)?;
            run_weir(&fleet, 0, &["ref", "pin", &release.uri, "--name", "1.0"])?;
            let wait_for = |fleet: &Fleet, copies: u64| {
                until(format!("{copies} copies"), STEP_TIMEOUT, || {
                    let verify = ["ref", "verify", "--pin", "1.0", "--read", "--stale"];
                    let found = documents(fleet, &verify)?.remove(0);
                    ensure!(
                        found["state"] == "ok" && found["archive"] == "none",
                        "{found}"
                    );
                    Ok((found["copies"] == copies && found["zones"] == copies).then_some(()))
                })
            };
            wait_for(&fleet, 3)?;
            fleet.kill_all(&[2])?;
            wait_for(&fleet, 2)?;
            weir_fails(
                &fleet,
                0,
                &["ref", "verify", "--pin", "2.0", "--stale"],
                "no ref matches",
            )
        });
    }

    #[test]
    #[ignore = "slow"]
    fn ci_pins_through_the_client_port_with_a_token_or_a_certificate() {
        Trial::run("pins-of-ci", TIMEOUT, |trial| {
            let fleet = Fleet::on_loopback(trial, one_node(true))?;
            fleet.certs(&["client", "ci"])?;
            let uri = fleet.change_state(0)?;
            let secret = Digest::of(&sample(1, 32)).hex();
            let token = write_file(trial, "token", &secret)?;
            let hash = Digest::of(secret.as_bytes()).hex();
            let rules = format!(
                "[[token]]\nname = 'ci'\nsha256 = '{hash}'\n\
             [[rule]]\nwho = ['token:ci', 'certificate:ci']\nmay = 'push'\n\
             [[rule]]\nwho = 'anyone'\nmay = 'pull'\n"
            );
            run_weir(
                &fleet,
                0,
                &["access", "set", &write_file(trial, "rules", &rules)?],
            )?;

            let files = ["ca.pem", "ci.crt", "ci.key"];
            let [ca, cert, key] = files.map(|file| fleet.certificate(file).display().to_string());
            let url = fleet.node(0).client.replace("https://", "grpcs://");
            let node = ["--node", &url, "--ca", &ca];
            let pin = [&["ref", "pin", &uri, "--name", "4.2"][..], &node].concat();
            let unpin = [&["ref", "unpin", "--name", "4.2"][..], &node].concat();
            let by_token = ["--token-file", &token];
            let by_certificate = ["--cert", &cert, "--key", &key];
            fleet.weir_rejected(0, &pin, "may not push", STEP_TIMEOUT)?;
            fleet.weir(0, &[&pin[..], &by_token].concat(), STEP_TIMEOUT)?;
            let foreign = [&unpin[..], &by_certificate].concat();
            fleet.weir_rejected(0, &foreign, "no pin \"4.2\" that you may", STEP_TIMEOUT)?;
            fleet.weir(0, &[&pin[..], &by_certificate].concat(), STEP_TIMEOUT)?;
            fleet.weir(0, &[&unpin[..], &by_token].concat(), STEP_TIMEOUT)?;
            let pins = documents(&fleet, &["ref", "pins", "--pin", "4.2"])?;
            let owners: Vec<_> = pins.iter().map(|pin| &pin["owner"]).collect();
            ensure!(owners == [&json!("certificate:ci")], "{pins:?}");
            Ok(())
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_client_pins_distinct_bytes_up_to_the_limit_of_its_rule() {
        Trial::run("pins-quota", TIMEOUT, |trial| {
            let fleet = Fleet::on_loopback(trial, one_node(false))?;
            let client = BlockingClient::of(fleet.node(0))?;
            for (uri, seed) in [("urn:a", 1), ("urn:same-as-a", 1), ("urn:b", 2)] {
                client.push(uri, client.upload(sample(seed, 600_000))?)?;
            }
            let secret = Digest::of(&sample(1, 32)).hex();
            let token = write_file(trial, "token", &secret)?;
            let hash = Digest::of(secret.as_bytes()).hex();
            let rules = format!(
                "token = [{{ name = 'ci', sha256 = '{hash}' }}]\n\
                 rule = [{{ who = 'token:ci', may = 'push', pinned_bytes = '1MB' }}]\n"
            );
            run_weir(
                &fleet,
                0,
                &["access", "set", &write_file(trial, "rules", &rules)?],
            )?;
            let as_ci = |verb, uri, name| {
                let node = &fleet.node(0).client;
                [
                    "ref",
                    verb,
                    uri,
                    "--name",
                    name,
                    "--node",
                    node,
                    "--token-file",
                    &token,
                ]
            };
            fleet.weir(0, &as_ci("pin", "urn:a", "1.0"), STEP_TIMEOUT)?;
            fleet.weir(0, &as_ci("pin", "urn:same-as-a", "1.0"), STEP_TIMEOUT)?;
            fleet.weir_rejected(
                0,
                &as_ci("pin", "urn:b", "2.0"),
                "(pinned_bytes)",
                STEP_TIMEOUT,
            )?;
            run_weir(
                &fleet,
                0,
                &["ref", "pin", "urn:b", "--name", "of-operators"],
            )?;
            fleet.weir(0, &as_ci("unpin", "*", "1.0"), STEP_TIMEOUT)?;
            fleet
                .weir(0, &as_ci("pin", "urn:b", "2.0"), STEP_TIMEOUT)
                .map(drop)
        });
    }

    #[test]
    #[ignore = "slow"]
    fn an_unnamed_pin_does_not_shorten_an_existing_pin() {
        Trial::run("pins-unnamed", TIMEOUT, |trial| {
            let fleet = with_refs(trial, &["urn:base"])?;
            let end =
                || anyhow::Ok(documents(&fleet, &["ref", "list"])?[0]["pin"]["until"].clone());
            run_weir(&fleet, 0, &["ref", "pin", "*", "--note", "4.2"])?;
            let shorter = ["ref", "pin", "*", "--until", "2999-01-01"];
            let output = run_weir(&fleet, 0, &shorter)?;
            ensure!(end()?.is_null(), "the pin was shortened");
            ensure_contains(&output, "0 refs are pinned until")?;
            ensure_contains(&output, "1 ref stays pinned forever: 4.2")?;
            let output = run_weir(&fleet, 0, &[&shorter[..], &["--force"]].concat())?;
            ensure_contains(&output, "1 ref is pinned until 2999-01-01T00:00:00Z")?;
            ensure!(end()? == "2999-01-01T00:00:00Z");
            Ok(())
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_command_that_pins_or_removes_nothing_reports_it() {
        Trial::run("pins-nothing", TIMEOUT, |trial| {
            let artifact = "urn:fdc:buildstream.build:2020:artifact:p/base/";
            let key = "3710ab12".repeat(8);
            let fleet = with_refs(trial, &[&format!("{artifact}{key}"), "urn:other"])?;
            let archive = trial.dir().join("archive").display().to_string();
            for (words, reason) in [
                (
                    &["ref", "pin", "--element", "bsae.bst"][..],
                    "no ref matches",
                ),
                (&["ref", "rm", "--by", "ci"], "--by token:ci"),
                (&["ref", "export", &archive, "--pinned"], "no ref matches"),
                (&["ref", "unpin", "urn:none"], "no ref matches"),
                (&["ref", "unpin", "--name", "4.2"], "there is no pin"),
            ] {
                weir_fails(&fleet, 0, words, reason)?;
                run_weir(&fleet, 0, &[words, &["--allow-empty"]].concat())?;
            }
            let past = ["ref", "pin", "*", "--until", "2021-01-01"];
            weir_fails(&fleet, 0, &past, "in the past")?;

            let keys = "\u{feff}# release\r\n\x1b[33m3710ab12\x1b[0m base.bst\r\n";
            let keys = write_file(trial, "keys", keys)?;
            let pin = [
                "ref", "pin", "--keys", &keys, "--name", "4.2", "--until", "6m",
            ];
            ensure_contains(&run_weir(&fleet, 0, &pin)?, "6m means 6 minutes")?;
            let unpin = ["ref", "unpin", "--keys", &keys];
            weir_fails(&fleet, 0, &unpin, "select one with --name")?;
            ensure_contains(
                &run_weir(&fleet, 0, &["ref", "ls", "--pinned"])?,
                "as 4.2 until",
            )?;
            let pinned = documents(&fleet, &["ref", "list", "--pin", "4.2"])?;
            ensure!(pinned[0]["kept_by"] == json!(["pins"]), "{pinned:?}");

            let dry_run = run_weir(&fleet, 0, &["ref", "remove", "urn:other", "--dry-run"])?;
            ensure_contains(&dry_run, "1 ref would be removed")?;
            ensure_contains(&run_weir(&fleet, 0, &["ref", "list"])?, "2 refs")?;

            let rules = "[[rule]]\nname = 'everything'\ninstance = '*'\nkeep = '6m'\n";
            let plan = run_weir(
                &fleet,
                0,
                &["retention", "plan", &write_file(trial, "rules", rules)?],
            )?;
            ["leave it out", "6 minutes", "\"everything\" keeps nothing"]
                .into_iter()
                .try_for_each(|warning| ensure_contains(&plan, warning))
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_backup_keeps_every_pin() {
        Trial::run("pins-backup", TIMEOUT, |trial| {
            let mut fleet = with_refs(trial, &["urn:base", "urn:app"])?;
            run_weir(&fleet, 0, &["ref", "pin", "urn:app", "--note", "audit"])?;
            run_weir(&fleet, 0, &["ref", "pin", "*", "--name", "4.2"])?;
            let of_client = ["ref", "pin", "urn:base", "--name", "4.3", "--until", "30d"];
            let of_client = [&of_client[..], &["--node", &fleet.node(0).client]].concat();
            fleet.weir(0, &of_client, STEP_TIMEOUT)?;
            let pins = documents(&fleet, &["ref", "pins"])?;
            let rows = pins
                .iter()
                .map(|pin| json!([pin["name"], pin["refs"], pin["bytes"]]));
            let expected = json!([[null, 1, 99], ["4.2", 2, 99], ["4.3", 1, 99]]);
            ensure!(Value::from_iter(rows) == expected, "{pins:?}");

            let archive = trial.dir().join("archive").display().to_string();
            let exported = documents(&fleet, &["ref", "export", &archive, "--pin", "4.3"])?;
            ensure!(exported[0]["new_refs"] == 1, "{exported:?}");
            let file = trial.dir().join("backup.json").display().to_string();
            ensure!(documents(&fleet, &["backup", &file])?[0]["pinned_refs"] == 2);
            run_weir(&fleet, 0, &["ref", "unpin", "--name", "*"])?;
            run_weir(&fleet, 0, &["ref", "rm", "urn:base"])?;
            let restored = documents(&fleet, &["restore", &file])?;
            ensure!(restored[0]["restored"] == 1, "{restored:?}");
            ensure!(documents(&fleet, &["ref", "pins"])? == pins);

            fleet.stop(0)?;
            let mut init = fleet.with_config("init", 0);
            init.extend(["--keep-blobs", "--restore", &file].map(String::from));
            ensure_contains(&fleet.weir(0, &init, STEP_TIMEOUT)?, "(2 pinned)")?;
            fleet.start_node(0)?;
            until("the pins of the backup", STEP_TIMEOUT, || {
                Ok(documents(&fleet, &["ref", "pins"])
                    .ok()
                    .filter(|now| *now == pins))
            })
            .map(drop)
        });
    }
}
