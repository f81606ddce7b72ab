//! Protects: no kind of restore accepts an edited backup when it has a fingerprint or the cluster's
//! keys, and a fingerprint from before a take-over does not silently select an old backup.

use anyhow::{Context, Result, ensure};
use serde_json::json;
use weir_chaos_tests::{
    harness::{
        fleet::{Fleet, Options},
        object_storage::{Bucket, SharedStorage},
        support::{ensure_contains, one_node, report, run_weir, weir_fails},
    },
    workloads::load::content::Digest,
};

use super::{TIMEOUT, cluster_with, ensure_intact, release, set_archive, status, sync};

fn fingerprint(fleet: &Fleet) -> Result<String> {
    Ok(status(fleet)?["fingerprint"]
        .as_str()
        .context("there is no key")?
        .into())
}

fn newest(bucket: &Bucket) -> Result<String> {
    Ok(bucket
        .list("backups/")?
        .pop()
        .context("there is no backup")?
        .0)
}

/// Renames a ref in a backup, and converts the backup to the format that had no signatures.
fn forge(bucket: &Bucket, name: &str) -> Result<()> {
    let text = String::from_utf8(zstd::decode_all(&*bucket.read(name)?)?)?;
    let body = text.split_inclusive('\n').take(2).collect::<String>();
    let body = body
        .replace("backup\":2", "backup\":1")
        .replace("urn:real", "urn:forged");
    let end = json!({ "refs": 1, "sha256": Digest::of(body.as_bytes()).to_string()[..64] });
    bucket.write(name, format!("{body}{end}\n").as_bytes())
}

#[test]
fn restores_check_backups_before_and_after_a_take_over() {
    SharedStorage::run_trial("archive-fingerprints", TIMEOUT, |trial, bucket| {
        let old = cluster_with(trial, bucket, &[&release("urn:real", 1)])?;
        let url = bucket.url();
        let args = bucket.args();
        let first = fingerprint(&old)?;
        let args: Vec<_> = args.iter().map(String::as_str).collect();
        let forged = newest(bucket)?;
        forge(bucket, &forged)?;
        let forged_url = format!("{url}/{forged}");
        for flags in [
            &[][..],
            &["--fingerprint", &first],
            &["--release", "urn:forged"],
        ] {
            let words = [&["restore", &forged_url], &args[..], flags].concat();
            weir_fails(&old, 0, &words, "it has no signature")?;
        }
        weir_fails(&old, 0, &["archive", "verify", "--quick"], &forged)?;
        ensure!(status(&old)?["altered_backups"] == json!([forged]));
        report(&old, 0, &["archive", "verify", "--repair"])?;
        ensure_intact(&old)?;
        let file = trial.dir().join("backup.json").display().to_string();
        run_weir(&old, 0, &["backup", &file])?;
        run_weir(&old, 0, &["restore", &file, "--fingerprint", &first])?;
        drop(old);

        let stranger = Fleet::on_loopback(
            trial,
            Options {
                directory: "stranger",
                ..one_node(false)
            },
        )?;
        let unidentified = [&["restore", &url], &args[..]].concat();
        weir_fails(&stranger, 0, &unidentified, "or add --unverified")?;
        ensure!(stranger.refs(0)?.is_empty());
        drop(stranger);

        let init = |directory, url: &str| {
            let words = [&["--restore", url, "--fingerprint", &first], &args[..]].concat();
            Fleet::restored(
                trial,
                Options {
                    directory,
                    ..one_node(false)
                },
                &words,
            )
        };
        let error = init("forged", &forged_url)
            .err()
            .context("a forged backup was restored")?;
        ensure_contains(&format!("{error:#}"), "it has no signature")?;
        let new = init("new", &url)?;
        let inherited = format!("{url}/{}", newest(bucket)?);
        set_archive(&new, bucket, &["--take-over"])?;
        sync(&new)?;
        let second = fingerprint(&new)?;
        let restore = |url, fingerprint| {
            [&["restore", url, "--fingerprint", fingerprint], &args[..]].concat()
        };
        weir_fails(
            &new,
            0,
            &restore(&url, &first),
            "To use the newest acceptable backup",
        )?;
        weir_fails(
            &new,
            0,
            &["restore", &file, "--fingerprint", &second],
            "unexpected key",
        )?;
        for url in [&inherited, &url] {
            ensure!(report(&new, 0, &restore(url, &second))?.1["authenticated"] == true);
        }
        Ok(())
    });
}
