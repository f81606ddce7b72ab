//! Protects: `weir restore --release` brings one release back from any backup, and nothing else.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        object_storage::ObjectStorage,
        support::{ensure_contains, one_node, report, run_weir, sample, weir_fails},
    },
    workloads::{client::BlockingClient, synthetic_artifact::SyntheticArtifact},
};

use super::{TIMEOUT, weir_with_bucket};

/// Timeout that only a hang reaches. It includes the installation of the S3 server.
pub(super) const BUCKET_TIMEOUT: Duration = Duration::from_secs(900);

/// Returns the URI of each ref, with the names of its pins.
fn pins(fleet: &Fleet) -> Result<Vec<String>> {
    let rows = fleet.refs(0)?.into_iter().map(|row| {
        let names: Vec<_> = row.pins.iter().map(|pin| &*pin.name).collect();
        format!("{} {}", row.uri, names.join(","))
    });
    Ok(rows.collect())
}

#[test]
fn restoring_a_release_from_a_file_restores_only_its_refs_and_pin() {
    Trial::run("release-from-file", TIMEOUT, |trial| {
        let fleet = Fleet::on_loopback(trial, one_node(false))?;
        let client = BlockingClient::of(fleet.node(0))?;
        for (seed, uri) in (1..).zip(["urn:both", "urn:second", "urn:unpinned"]) {
            client.push(uri, client.upload(sample(seed, 100))?)?;
        }
        for (uri, name) in [
            ("urn:both", "1.0"),
            ("urn:both", "2.0"),
            ("urn:second", "2.0"),
        ] {
            run_weir(&fleet, 0, &["ref", "pin", uri, "--name", name])?;
        }
        fleet.set("lease=7h")?;
        let file = trial.dir().join("backup.json").display().to_string();
        run_weir(&fleet, 0, &["backup", &file])?;
        run_weir(&fleet, 0, &["ref", "unpin", "*", "--name", "*"])?;
        run_weir(&fleet, 0, &["ref", "rm", "*"])?;
        fleet.set("lease=9h")?;

        for unknown in ["3.0", "urn:unpinned"] {
            let restore = ["restore", &file, "--release", unknown];
            weir_fails(&fleet, 0, &restore, "these pins: 1.0, 2.0")?;
        }
        run_weir(&fleet, 0, &["restore", &file, "--release", "1.0"])?;
        ensure!(pins(&fleet)? == ["urn:both 1.0"], "{:?}", pins(&fleet)?);
        ensure_contains(&run_weir(&fleet, 0, &["settings"])?, "9h")
    });
}

#[test]
fn a_release_is_restored_from_the_backups_in_a_bucket() {
    Trial::run("release-from-bucket", BUCKET_TIMEOUT, |trial| {
        let mut bucket = ObjectStorage::spawn(trial)?;
        let old = Fleet::on_loopback(trial, one_node(false))?;
        old.set_retention(
            "[[rule]]\nname = 'r'\nuri = 'urn:ruled'\nkeep = '9d'\narchive = true\n",
        )?;
        bucket.wait_ready()?;
        weir_with_bucket(&old, &bucket, &["archive", "set"], &[])?;
        let client = BlockingClient::of(old.node(0))?;
        let artifact = |uri, seed| SyntheticArtifact::new(uri, [sample(seed, 1_000)]);
        // The cluster prunes its backups, so the test saves them and writes them back afterwards.
        let mut saved = Vec::new();
        let mut sync = || {
            run_weir(&old, 0, &["archive", "sync"])?;
            for (name, _) in bucket.list("backups/")? {
                saved.extend(bucket.read(&name).map(|bytes| (name, bytes)));
            }
            anyhow::Ok(())
        };
        let release = |artifact: &SyntheticArtifact| {
            artifact.push(&client)?;
            run_weir(&old, 0, &["ref", "pin", &artifact.uri, "--name", "1.0"])
        };
        let unpin = || run_weir(&old, 0, &["ref", "unpin", "*", "--name", "1.0"]);
        let library = artifact("urn:library", 1);
        let ruled = artifact("urn:ruled", 2);
        ruled.push(&client)?;
        release(&library)?;
        release(&artifact("urn:app", 3))?;
        sync()?;
        unpin()?;
        let corrected = artifact("urn:app", 4);
        release(&corrected)?;
        sync()?;
        unpin()?;
        artifact("urn:app", 5).push(&client)?;
        sync()?;
        drop((client, old));
        for (name, bytes) in &saved {
            bucket.write(name, bytes)?;
        }
        let (damaged, _) = saved.last().context("there is no backup")?;
        bucket.write(damaged, b"damaged")?;

        let options = Options {
            directory: "new",
            ..one_node(false)
        };
        let new = Fleet::on_loopback(trial, options)?;
        let restore = |name| weir_with_bucket(&new, &bucket, &["restore"], &["--release", name]);
        ensure_contains(&restore("1.0")?, &format!("warning: skipping {damaged}"))?;
        let expected = ["urn:app 1.0", "urn:library 1.0"];
        ensure!(pins(&new)? == expected, "{:?}", pins(&new)?);
        ensure_contains(&restore("urn:ruled")?, "1 ref was restored")?;
        let client = BlockingClient::of(new.node(0))?;
        for artifact in [&library, &corrected, &ruled] {
            artifact.pull(&client)?;
        }
        let rules = report(&new, 0, &["retention"])?.1.to_string();
        ensure!(!rules.contains("urn:ruled"), "rules were restored: {rules}");
        Ok(())
    });
}
