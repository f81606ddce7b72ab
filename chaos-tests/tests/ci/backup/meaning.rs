//! Protects: a backup contains each release once, the blocks and the history. A restore neither
//! replaces a success with a failure nor brings back a blocked value.

use std::fs;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        object_storage::SharedStorage,
        support::{ensure_contains, one_node, report, run_weir, sample, weir_fails},
    },
    workloads::{client::BlockingClient, load::content::Digest},
};

use super::{TIMEOUT, release::BUCKET_TIMEOUT};

/// Number of releases. It exceeds one batch of a restore, and what a ref could store inline.
const RELEASES: usize = 450;

/// Edits the lines of a backup, and gives it a new last line without a signature.
fn rewritten(text: &str, edit: impl FnOnce(&mut Vec<Value>)) -> Result<String> {
    let mut lines = text
        .lines()
        .map(serde_json::from_str)
        .collect::<Result<Vec<Value>, _>>()?;
    let refs = lines.pop().context("the backup is empty")?["refs"].take();
    edit(&mut lines);
    let body: String = lines.iter().map(|line| format!("{line}\n")).collect();
    let end = json!({ "refs": refs, "sha256": Digest::of(body.as_bytes()).to_string()[..64] });
    Ok(format!("{body}{end}\n"))
}

fn another_node() -> Options {
    Options {
        directory: "new",
        ..one_node(false)
    }
}

#[test]
fn releases_blocks_and_history_are_restored_from_a_file() {
    Trial::run("backup-records", TIMEOUT, |trial| {
        let mut fleet = Fleet::on_loopback(trial, one_node(false))?;
        let client = BlockingClient::of(fleet.node(0))?;
        let [first, second, stopped] =
            ["first", "second", "stopped"].map(|name| trial.dir().join(name).display().to_string());
        let target = client.upload(sample(1, 100))?;
        for uri in ["urn:a", "urn:b", "urn:bad"] {
            client.push(uri, target)?;
        }
        run_weir(&fleet, 0, &["backup", &first])?;
        let text = rewritten(&fs::read_to_string(&first)?, |lines| {
            lines[1]["releases"] = json!([[0, RELEASES]]);
            lines[2]["releases"] = json!([[0, 2], [300, 310]]);
            let release = |number| json!({ "release": { "name": format!("r{number}"), "owner": "", "until": 4_000_000_000 + number, "note": "" } });
            lines.splice(1..1, (0..RELEASES).map(release));
        })?;
        fs::write(&first, text)?;
        run_weir(
            &fleet,
            0,
            &["revert", "--by", "anonymous", "--since", "1h", "--yes"],
        )?;
        weir_fails(&fleet, 0, &["restore", &first], "is blocked")?;
        ensure!(fleet.refs(0)?.is_empty(), "a blocked value is back");
        run_weir(&fleet, 0, &["backup", &second])?;
        run_weir(&fleet, 0, &["revert", "--by", "anonymous", "--lift"])?;

        client.push("urn:b", target)?;
        run_weir(&fleet, 0, &["ref", "pin", "urn:b", "--name", "r1"])?;
        for _ in 0..2 {
            run_weir(&fleet, 0, &["restore", &first])?;
        }
        let pins = |fleet: &Fleet| {
            anyhow::Ok(Vec::from_iter(
                fleet.refs(0)?.into_iter().map(|row| row.pins),
            ))
        };
        run_weir(&fleet, 0, &["ref", "rm", "urn:bad"])?;
        let restored = pins(&fleet)?;
        ensure!(restored.iter().map(Vec::len).eq([RELEASES, 12]));
        ensure!(restored[1][1].until == 0, "a pin was shortened");
        ensure!(report(&fleet, 0, &["restore", &second])?.1["restored_blocks"] == 3);

        run_weir(&fleet, 0, &["backup", &second])?;
        let history = run_weir(&fleet, 0, &["history", "urn:bad", "--json"])?;
        fleet.stop(0)?;
        let data = fleet.node(0).data().display().to_string();
        run_weir(&fleet, 0, &["backup", "--data", &data, &stopped])?;
        for (directory, file) in [("online", &second), ("offline", &stopped)] {
            ensure!(fs::read_to_string(file)?.matches("\"r300\"").count() == 1);
            let options = Options {
                directory,
                ..one_node(false)
            };
            let new = Fleet::restored(trial, options, &["--restore", file])?;
            ensure!(pins(&new)? == restored, "the pins differ");
            ensure_contains(
                &run_weir(&new, 0, &["history", "urn:bad", "--json"])?,
                &history,
            )?;
            let client = BlockingClient::of(new.node(0))?;
            let pushed = client.push("urn:bad", client.upload(sample(1, 100))?);
            ensure_contains(&format!("{pushed:?}"), "is blocked")?;
            ensure!(client.fetch("urn:bad").is_err(), "the block is lost");
        }
        Ok(())
    });
}

#[test]
fn a_release_that_a_failure_replaced_is_restored_from_old_format_backups() {
    SharedStorage::run_trial("release-after-failure", BUCKET_TIMEOUT, |trial, bucket| {
        let url = bucket.url();
        let args = bucket.args();
        let key = "a".repeat(64);
        let bucket_args: Vec<_> = [&url]
            .into_iter()
            .chain(&args)
            .map(String::as_str)
            .collect();
        let uri = format!("urn:fdc:buildstream.build:2020:artifact:os/app/{key}");
        // An Artifact message with an outcome and a strong key.
        let push = |fleet: &Fleet, outcome: &[u8]| {
            let client = BlockingClient::of(fleet.node(0))?;
            let target = client.upload([outcome, b"\x2a\x40", key.as_bytes()].concat().into())?;
            client.push(&uri, target)?;
            anyhow::Ok(target)
        };
        let success = b"\x10\x01";
        let failure = b"\x1a\x06failed";
        let old = Fleet::on_loopback(trial, one_node(false))?;
        old.set_retention("[[rule]]\nname = 'r'\nkeep = 'forever'\narchive = true\n")?;
        run_weir(&old, 0, &[&["archive", "set"], &bucket_args[..]].concat())?;
        let good = push(&old, success)?;
        run_weir(&old, 0, &["archive", "sync"])?;
        run_weir(&old, 0, &["ref", "rm", &uri])?;
        push(&old, failure)?;
        run_weir(
            &old,
            0,
            &["ref", "pin", &uri, "--note", "1.0", "--allow-failed"],
        )?;
        run_weir(&old, 0, &["archive", "sync"])?;
        drop(old);
        for (name, _) in bucket.list("backups/")? {
            let text = String::from_utf8(zstd::decode_all(&*bucket.read(&name)?)?)?;
            let text = rewritten(&text, |lines| {
                lines.retain(|line| line.get("history").is_none());
                lines[0]["weir_backup"] = 1.into();
                lines[0]["trust"].take();
                lines
                    .iter_mut()
                    .for_each(|line| line["flags"] = Value::Null);
            })?;
            bucket.write(&name, text.as_bytes())?;
        }

        let new = Fleet::on_loopback(trial, another_node())?;
        let client = BlockingClient::of(new.node(0))?;
        let restore = [&["restore", "--unverified"], &bucket_args[..]].concat();
        for name in [&uri, "1.0"] {
            run_weir(&new, 0, &["ref", "rm", &uri, "--allow-empty"])?;
            push(&new, failure)?;
            let words = [&restore[..], &["--release", name]].concat();
            ensure_contains(&run_weir(&new, 0, &words)?, "using an older value")?;
            ensure!(client.fetch(&uri)? == good, "{name} is still the failure");
        }
        run_weir(&new, 0, &["ref", "unpin", &uri])?;
        weir_fails(&new, 0, &restore, "it is a failed build")?;
        ensure!(client.fetch(&uri)? == good, "the failure is back");
        // A value that a restore skips does not count as later history.
        run_weir(
            &new,
            0,
            &[&["archive", "set", "--take-over"], &bucket_args[..]].concat(),
        )
        .map(drop)
    });
}
