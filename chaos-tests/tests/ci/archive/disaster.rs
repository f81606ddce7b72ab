//! Protects: a pinned release survives the loss of every volume, and a restored cluster cannot harm
//! the archive before an operator hands it over.

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        object_storage::{Bucket, ObjectStorage, SharedStorage},
        support::{ensure_contains, report, run_weir, sample},
    },
    workloads::{
        buildstream::SourceKind, pinned_release::PinnedRelease,
        synthetic_artifact::SyntheticArtifact,
    },
};

use super::{
    TIMEOUT, ensure_intact, is_archived, push_and_pin, set_archive, status, sync, wait_archived,
    wait_status,
};

#[test]
fn buildstream_pulls_a_release_after_every_volume_was_deleted() {
    Trial::run("archive-disaster", TIMEOUT, |trial| {
        let mut bucket = ObjectStorage::spawn(trial)?;
        let mut lost = Fleet::on_loopback(trial, Options::plain())?;
        let release = PinnedRelease::push_from(&lost, SourceKind::Archive)?;
        bucket.wait_ready()?;
        set_archive(&lost, &bucket, &[])?;
        // There is no `sync`: a ref reported as archived must be restorable without another backup.
        wait_status(&lost, "the release to be archived", |status| {
            status["archived_refs"].as_u64() >= Some(3) && status["waiting_refs"] == 0
        })?;

        trial.step("every volume is deleted");
        lost.kill_all(&[0, 1, 2])?;
        (0..3).try_for_each(|node| lost.erase(node))?;
        let objects = bucket.list("")?;
        let fleet = restore(trial, &bucket)?;
        // These commands read from the bucket, because no node has the blobs yet.
        ensure_contains(
            &run_weir(&fleet, 1, &["ref", "files", "app.bst"])?,
            "out/sums",
        )?;
        ensure_contains(
            &run_weir(&fleet, 1, &["ref", "get", "app.bst", "out/sums"])?,
            "/src/large",
        )?;
        release.pull(&fleet, 2)?;
        ensure_intact(&fleet)?;

        trial.step("the restored cluster only reads");
        let next = SyntheticArtifact::new("urn:release:next", [sample(1, 10_000)]);
        push_and_pin(&fleet, &next)?;
        ensure!(sync(&fleet).is_err(), "a foreign archive was synced");
        ensure_contains(&status(&fleet)?["error"].to_string(), "--take-over")?;
        // The options of the archive can be changed without a take-over.
        set_archive(&fleet, &bucket, &[])?;
        ensure!(
            sync(&fleet).is_err(),
            "the archive was taken over without the flag"
        );
        ensure!(!is_archived(&fleet, &next)?, "a ref is archived");
        let now = bucket.list("")?;
        ensure!(
            now == objects,
            "the bucket had {objects:?}, and has {now:?}"
        );

        trial.step("the restored cluster takes the archive over");
        set_archive(&fleet, &bucket, &["--take-over"])?;
        wait_archived(&fleet, &next)?;
        sync(&fleet)?;
        ensure_intact(&fleet)
    });
}

#[test]
fn an_archive_without_a_backup_is_taken_over_as_the_errors_advise() {
    SharedStorage::run_trial("archive-no-backup", TIMEOUT, |trial, bucket| {
        let release = archive_and_lose_the_cluster(trial, bucket)?;
        // This simulates a cluster that was lost between its first pack and its first backup.
        for (backup, _) in bucket.list("backups/")? {
            bucket.delete(&backup)?;
        }

        let fleet = Fleet::on_loopback(trial, single_node("new"))?;
        let mut flags = Vec::new();
        for advised in ["--take-over", "--discard-later-history"] {
            let error = set_archive(&fleet, bucket, &flags).err();
            let error = format!("{:#}", error.context("the archive was set")?);
            ensure_contains(&error, &format!("add {advised}"))?;
            ensure!(!error.contains("weir restore"), "{error}");
            flags.push(advised);
        }
        set_archive(&fleet, bucket, &flags)?;
        push_and_pin(&fleet, &release)?;
        wait_archived(&fleet, &release)?;
        ensure_intact(&fleet)
    });
}

#[test]
fn an_archive_with_only_damaged_backups_is_taken_over_as_the_errors_advise() {
    SharedStorage::run_trial("archive-damaged-backups", TIMEOUT, |trial, bucket| {
        let release = archive_and_lose_the_cluster(trial, bucket)?;
        for (name, _) in bucket.list("backups/")? {
            let backup = bucket.read(&name)?;
            bucket.write(&name, &backup[..backup.len() / 2])?;
        }

        let fleet = Fleet::on_loopback(trial, single_node("new"))?;
        let error = set_archive(&fleet, bucket, &[]).err();
        let error = format!("{:#}", error.context("the archive was set")?);
        ensure_contains(&error, "weir restore")?;
        let url = bucket.url();
        let args = bucket.args();
        let mut words = vec!["restore", &url];
        words.extend(args.iter().map(String::as_str));
        let error = run_weir(&fleet, 0, &words).err();
        let error = format!("{:#}", error.context("a damaged backup was restored")?);
        let flags = ["--take-over", "--discard-later-history"];
        ensure_contains(&error, &format!("add {}", flags.join(" and ")))?;
        set_archive(&fleet, bucket, &flags)?;
        push_and_pin(&fleet, &release)?;
        wait_archived(&fleet, &release)?;
        // The damaged backups are reported until the operator has dealt with them.
        report(&fleet, 0, &["archive", "verify", "--repair"])?;
        ensure_intact(&fleet)
    });
}

fn single_node(directory: &'static str) -> Options {
    Options {
        nodes: 1,
        directory,
        ..Options::plain()
    }
}

/// Archives a release from a new cluster, kills that cluster, and returns the release.
fn archive_and_lose_the_cluster(trial: &Trial, bucket: &Bucket) -> Result<SyntheticArtifact> {
    let release = SyntheticArtifact::new("urn:release:1", [sample(1, 10_000)]);
    let mut lost = Fleet::on_loopback(trial, single_node("lost"))?;
    push_and_pin(&lost, &release)?;
    set_archive(&lost, bucket, &[])?;
    wait_archived(&lost, &release)?;
    sync(&lost)?;
    lost.kill_all(&[0])?;
    Ok(release)
}

/// Starts a new cluster of three nodes from the bucket alone.
fn restore(trial: &Trial, bucket: &ObjectStorage) -> Result<Fleet> {
    let options = Options {
        nodes: 0,
        directory: "restored",
        ..Options::plain()
    };
    let mut fleet = Fleet::on_loopback(trial, options)?;
    let first = fleet.make()?;
    let url = bucket.url();
    let args = bucket.args();
    let mut words = vec!["--restore", &url];
    words.extend(args.iter().map(String::as_str));
    fleet.init_with(first, &words)?;
    fleet.start_all(&[first])?;
    for zone in ["b", "c"] {
        fleet.add(zone)?;
    }
    fleet.wait_members()?;
    Ok(fleet)
}
