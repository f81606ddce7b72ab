//! Protects: a restore names the revocations and purges that it undoes, or says that it cannot know.

use anyhow::{Context, Result, ensure};
use serde_json::json;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        support::{ensure_contains, one_node, put_and_get, report, run_weir, sample, write_file},
    },
    workloads::{client::BlockingClient, load::content::Digest},
};

use super::{COMMAND_TIMEOUT, TIMEOUT};

const CANNOT_KNOW: &str = "cannot know of purges and revocations";

/// Creates a token, and returns its secret.
fn create_token(fleet: &Fleet, words: &[&str]) -> Result<String> {
    let printed = run_weir(fleet, 0, &[&["client-token", "create"], words].concat())?;
    let secret = printed.split_whitespace().max_by_key(|word| word.len());
    Ok(secret.context("no token was printed")?.to_owned())
}

fn add_first_rule(fleet: &Fleet, rule: &str) -> Result<()> {
    let (_, rules) = report(fleet, 0, &["access"])?;
    let rules = rules["text"].as_str().context("no rules were printed")?;
    let file = write_file(
        fleet.trial(),
        "rules",
        &format!("[[rule]]\n{rule}\n{rules}"),
    )?;
    run_weir(fleet, 0, &["access", "set", &file]).map(drop)
}

#[test]
fn a_restore_names_the_revocations_that_it_undoes_and_the_tokens_that_it_revokes() {
    Trial::run("backup-revocations", TIMEOUT, |trial| {
        let fleet = Fleet::on_loopback(trial, one_node(false))?;
        let leaked = create_token(&fleet, &["leaked", "--may", "push"])?;
        create_token(&fleet, &["rotated"])?;
        create_token(&fleet, &["unchanged"])?;
        add_first_rule(&fleet, "who = 'certificate:*'\nmay = 'push'")?;
        let file = trial.dir().join("backup.json").display().to_string();
        run_weir(&fleet, 0, &["backup", &file])?;
        let restore = ["restore", &file, "--configuration", "--yes"];
        let revoke = || {
            run_weir(&fleet, 0, &["client-token", "revoke", "leaked"])?;
            create_token(&fleet, &["rotated", "--replace"])?;
            create_token(&fleet, &["successor"])?;
            add_first_rule(&fleet, "who = 'certificate:stolen'\nmay = 'nothing'")
        };

        revoke()?;
        let printed = run_weir(&fleet, 0, &restore)?;
        ensure_contains(&printed, "does not have them: rotated, successor")?;
        ensure_contains(&printed, "revoked or replaced: leaked, rotated")?;
        ensure_contains(&printed, "certificate:stolen may push")?;
        ensure!(!printed.contains(CANNOT_KNOW), "{printed}");
        ensure!(put_and_get(&fleet, &leaked)? == [200, 200]);

        revoke()?;
        for expected in [
            json!([
                ["rotated", "successor"],
                ["leaked", "rotated"],
                ["certificate:stolen may push", "token:leaked may push"]
            ]),
            json!([[], [], []]),
        ] {
            let (exit, done) = report(&fleet, 0, &restore)?;
            let lists = ["revoked_tokens", "revived_tokens", "regained_access"];
            let lists = json!(lists.map(|name| &done[name]));
            ensure!(exit.success() && lists == expected, "{exit}: {done}");
        }
        Ok(())
    });
}

#[test]
fn a_new_cluster_applies_or_lists_the_purges_of_a_backup_and_warns_about_later_ones() {
    Trial::run("backup-purges", TIMEOUT, |trial| {
        let old = Fleet::on_loopback(trial, one_node(false))?;
        let client = BlockingClient::of(old.node(0))?;
        client.push("urn:nightly", client.upload(sample(1, 100))?)?;
        let secret = sample(2, 100);
        let hash = Digest::of(&secret).hex();
        run_weir(&old, 0, &["blob", "purge", &hash, "--yes"])?;
        let backup = |name: &str| {
            let file = trial.dir().join(name).display().to_string();
            run_weir(&old, 0, &["backup", &file]).map(|_| file)
        };
        let unpinned = backup("unpinned.json")?;
        run_weir(&old, 0, &["ref", "pin", "urn:nightly"])?;
        let pinned = backup("pinned.json")?;

        trial.step("a restore into a running cluster");
        let options = |directory, nodes| Options {
            directory,
            nodes,
            ..Options::plain()
        };
        let merged = Fleet::on_loopback(trial, options("merged", 1))?;
        let printed = run_weir(&merged, 0, &["restore", &unpinned])?;
        ensure_contains(&printed, &format!("weir blob purge {hash}"))?;
        ensure_contains(&printed, CANNOT_KNOW)?;
        ensure_contains(&printed, "The blobs of 1 unpinned ref were not checked")?;
        let (exit, done) = report(&merged, 0, &["restore", &pinned])?;
        ensure!(exit.code() == Some(1), "{exit}: {done}");
        ensure_contains(&done["lost_pins"].to_string(), "urn:nightly")?;
        ensure_contains(&done["missing_purges"].to_string(), &hash)?;
        ensure_contains(&done["unknown_history"].to_string(), CANNOT_KNOW)?;

        trial.step("a cluster that begins with the backup");
        let mut founded = Fleet::on_loopback(trial, options("founded", 0))?;
        let mut init = |flags: &[&str]| {
            let node = founded.make()?;
            let mut words = founded.with_config("init", node);
            words.extend(flags.iter().copied().map(String::from));
            founded.weir(node, &words, COMMAND_TIMEOUT)
        };
        let printed = init(&["--restore", &pinned])?;
        for expected in [
            CANNOT_KNOW,
            "1 purge of blobs stays",
            "1 pinned ref is",
            "no access rules",
        ] {
            ensure_contains(&printed, expected)?;
        }
        let printed = init(&["--restore", &pinned, "--json"])?;
        ensure_contains(&printed, "\"unarchived_pins\":1")?;
        ensure_contains(&printed, CANNOT_KNOW)?;
        let restored = Fleet::restored(trial, options("restored", 1), &["--restore", &unpinned])?;
        let client = BlockingClient::of(restored.node(0))?;
        client.read(client.upload(sample(3, 100))?)?;
        // The purged blob must not be served, whether or not the upload is acknowledged.
        let _ = client.upload(secret.clone());
        ensure!(
            client.read(Digest::of(&secret)).is_err(),
            "the purged blob is served again"
        );
        Ok(())
    });
}

#[test]
fn a_recovery_warns_that_later_purges_are_unknown() {
    Trial::run("recover-purges", TIMEOUT, |trial| {
        let mut fleet = Fleet::on_loopback(trial, Options::plain())?;
        fleet.kill_all(&[0, 1, 2])?;
        let mut words = fleet.with_config("recover", 0);
        ensure_contains(&fleet.weir(0, &words, COMMAND_TIMEOUT)?, CANNOT_KNOW)?;
        words.push("--json".into());
        ensure_contains(
            &fleet.weir(0, &words, COMMAND_TIMEOUT)?,
            "\"unknown_history\"",
        )
    });
}
