//! Protects: garbage is deleted from the bucket after the grace period, and purged blobs
//! immediately; damage is found and repaired; the secret key is never written to disk or to the
//! bucket.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        object_storage::{ObjectStorage, SECRET_KEY, write_credentials},
        support::{
            contains, ensure_contains, is_on_disk, one_node, report, run_weir, sample, weir_fails,
        },
        wait::until,
    },
    workloads::{load::content::Digest, synthetic_artifact::SyntheticArtifact},
};

use super::{
    STEP_TIMEOUT, TIMEOUT, ensure_intact, is_archived, push_and_pin, release, set_archive, status,
    sync, wait_archived, wait_status,
};

/// The directory of the cluster, with its logs, its data and the output of every command.
const DIRECTORY: &str = "cluster";

#[test]
fn the_bucket_is_cleaned_and_repaired_and_its_key_stays_secret() {
    Trial::run("archive-maintenance", TIMEOUT, |trial| {
        let mut bucket = ObjectStorage::spawn(trial)?;
        let mut options = Options {
            directory: DIRECTORY,
            ..one_node(false)
        };
        let settings = ["log.filter=debug", "store.segment_bytes=1048576"];
        options.settings.extend(settings.map(String::from));
        let mut fleet = Fleet::on_loopback(trial, options)?;
        bucket.wait_ready()?;

        reject_wrong_credentials(&fleet, &bucket)?;
        // The scrub is off, because it would repair the damage that `weir archive verify` must
        // find.
        set_archive(&fleet, &bucket, &["--grace", "1h", "--scrub", "0"])?;
        erase_a_purged_blob(&fleet, &bucket)?;
        collect_an_unpinned_release(&fleet, &bucket)?;
        heal_damaged_packs(&fleet, &bucket)?;
        search_for_the_secret_key(&mut fleet, &bucket)
    });
}

fn reject_wrong_credentials(fleet: &Fleet, bucket: &ObjectStorage) -> Result<()> {
    fleet.trial().step("wrong credentials are rejected");
    let file = fleet.trial().dir().join("wrong-credentials");
    // The wrong key contains the right one, so the search for leaks covers both.
    write_credentials(&file, &format!("{SECRET_KEY}-with-a-typo"))?;
    let url = bucket.url();
    let args = bucket.args_with(&file);
    let mut words = vec!["archive", "set", &url];
    words.extend(args.iter().map(String::as_str));
    weir_fails(fleet, 0, &words, "the secret key is wrong")?;
    ensure!(fleet.status(0)?["archive"].is_null(), "the archive is set");
    Ok(())
}

fn erase_a_purged_blob(fleet: &Fleet, bucket: &ObjectStorage) -> Result<()> {
    fleet
        .trial()
        .step("a purged blob leaves the bucket within the grace period");
    let secret = sample(1, 500);
    let shared = sample(2, 50_000);
    let leaky = SyntheticArtifact::new("urn:leaky", [shared.clone(), secret.clone()]);
    archive(fleet, &leaky)?;
    // This artifact needs the pack with the secret, so the purge has to rewrite that pack.
    let unaffected = SyntheticArtifact::new("urn:innocent", [shared.clone()]);
    archive(fleet, &unaffected)?;
    ensure!(
        pack_with(bucket, &secret)?.is_some(),
        "the search misses data that is known to be present"
    );

    let hash = Digest::of(&secret).hex();
    let admin = &fleet.node(0).admin;
    let purge = [
        "blob",
        "purge",
        &hash,
        "--yes",
        "--include-pinned",
        "--node",
        admin,
    ];
    let (exit, printed) = fleet.spawn_weir(0, &purge)?.end(STEP_TIMEOUT)?;
    // Exit code 3 means that the erasure is pending.
    ensure!(matches!(exit.code(), Some(0 | 3)), "{exit}: {printed}");
    wait_status(fleet, "the erasure in the bucket", |status| {
        status["erased_purge"].as_u64() > Some(0)
    })?;
    let pack = pack_with(bucket, &secret)?;
    ensure!(pack.is_none(), "the purged blob is in {pack:?}");
    ensure!(
        pack_with(bucket, &shared)?.is_some(),
        "another blob of the same pack is gone"
    );
    ensure!(is_archived(fleet, &unaffected)?, "another ref was released");
    ensure_intact(fleet)
}

fn collect_an_unpinned_release(fleet: &Fleet, bucket: &ObjectStorage) -> Result<()> {
    fleet
        .trial()
        .step("an unpinned release leaves the bucket after the grace period");
    let old = release("urn:old", 3);
    let current = release("urn:current", 4);
    archive(fleet, &old)?;
    archive(fleet, &current)?;
    run_weir(fleet, 0, &["ref", "unpin", &old.uri])?;
    // The first sync retires the pack, and the second could delete it.
    sync(fleet)?;
    sync(fleet)?;
    ensure!(
        !is_archived(fleet, &old)?,
        "the unpinned ref is still archived"
    );
    let progress = status(fleet)?;
    ensure!(progress["retired_packs"].as_u64() > Some(0), "{progress}");
    let pack = pack_with(bucket, &old.files[0])?;
    ensure!(
        pack.is_some(),
        "the pack was deleted within the grace period"
    );

    set_archive(fleet, bucket, &["--grace", "1s"])?;
    until("the pack to be deleted", STEP_TIMEOUT, || {
        sync(fleet)?;
        Ok(pack_with(bucket, &old.files[0])?.is_none().then_some(()))
    })?;
    let pack = pack_with(bucket, &current.files[0])?;
    ensure!(pack.is_some(), "a pinned release was deleted");
    ensure_intact(fleet)
}

fn heal_damaged_packs(fleet: &Fleet, bucket: &ObjectStorage) -> Result<()> {
    let archive_in_own_pack = |release: &SyntheticArtifact| {
        archive(fleet, release)?;
        pack_with(bucket, &release.files[0])?.context("no pack has the release")
    };
    let findings = || -> Result<Value> {
        let (exit, found) = report(fleet, 0, &["archive", "verify"])?;
        ensure!(exit.code() == Some(1), "{exit}: {found}");
        Ok(found)
    };

    fleet
        .trial()
        .step("a deleted pack is found, and written again by a sync");
    let deleted = release("urn:deleted", 5);
    bucket.delete(&archive_in_own_pack(&deleted)?)?;
    ensure_contains(&findings()?["incomplete"].to_string(), &deleted.uri)?;
    sync(fleet)?;
    ensure!(
        pack_with(bucket, &deleted.files[0])?.is_some(),
        "the deleted pack is still missing"
    );
    ensure_intact(fleet)?;

    fleet.trial().step("a flipped bit is found, and repaired");
    let flipped = release("urn:flipped", 6);
    let name = archive_in_own_pack(&flipped)?;
    let mut pack = bucket.read(&name)?;
    // The file takes up nearly all of the pack.
    let middle = pack.len() / 2;
    pack[middle] ^= 1;
    bucket.write(&name, &pack)?;
    ensure_contains(&findings()?["damaged"].to_string(), &name)?;
    report(fleet, 0, &["archive", "verify", "--repair"])?;
    sync(fleet)?;
    ensure!(
        pack_with(bucket, &flipped.files[0])?.is_some(),
        "the pack is still damaged"
    );
    ensure_intact(fleet)
}

fn search_for_the_secret_key(fleet: &mut Fleet, bucket: &ObjectStorage) -> Result<()> {
    fleet.trial().step("the secret key is written nowhere");
    let secret = SECRET_KEY.as_bytes();
    // The output of these commands is saved in the cluster's directory.
    for command in [&["backup", "-"][..], &["status"], &["archive", "status"]] {
        run_weir(fleet, 0, command)?;
    }
    fleet.stop(0)?;
    let directory = fleet.trial().dir().join(DIRECTORY);
    ensure!(
        is_on_disk(&directory, bucket.url().as_bytes())?,
        "the search misses data that is known to be present"
    );
    ensure!(
        !is_on_disk(&directory, secret)?,
        "the secret key is in a log or a data file"
    );
    for (name, _) in bucket.list("")? {
        let object = bucket.read(&name)?;
        let object = zstd::decode_all(&*object).unwrap_or(object);
        ensure!(!contains(&object, secret), "the secret key is in {name}");
    }
    Ok(())
}

fn archive(fleet: &Fleet, artifact: &SyntheticArtifact) -> Result<()> {
    push_and_pin(fleet, artifact)?;
    wait_archived(fleet, artifact)
}

/// Returns the name of a pack that contains a file. Compression leaves random bytes unchanged.
fn pack_with(bucket: &ObjectStorage, file: &[u8]) -> Result<Option<String>> {
    for (name, _) in bucket.list("packs/")? {
        match bucket.read(&name) {
            Ok(pack) if contains(&pack, file) => return Ok(Some(name)),
            // A round may have deleted the pack since it was listed.
            Err(error) if !bucket.list(&name)?.is_empty() => return Err(error),
            _ => {}
        }
    }
    Ok(None)
}
