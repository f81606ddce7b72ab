//! Protects: `weir ref verify --read` checks the stored bytes on every node and in the bucket, even
//! those that were just read, and distinguishes damage from an outage and from a failed build.

use std::os::unix::fs::FileExt;

use weir_chaos_tests::{
    harness::{
        object_storage::SharedStorage,
        support::{one_node, report, run_weir, weir_fails},
    },
    workloads::synthetic_artifact::SyntheticArtifact,
};

use super::*;

/// Overwrites the middle of some stored bytes while the node runs.
fn damage(fleet: &Fleet, node: usize, bytes: &Bytes) -> Result<()> {
    let (file, at) = until("the copy", STEP_TIMEOUT, || {
        locate_blob(fleet.node(node), bytes)
    })?;
    let file = fs::File::options().write(true).open(file)?;
    Ok(file.write_all_at(&[0; 16], (at + bytes.len() / 2) as u64)?)
}

/// Verifies a ref, and returns the report. Fails unless the exit code and the state are as given.
fn verify(fleet: &Fleet, uri: &str, code: i32, state: &str) -> Result<Value> {
    let (exit, found) = report(fleet, 0, &["ref", "verify", uri, "--read", "--stale"])?;
    ensure!(
        exit.code() == Some(code) && found["state"] == state,
        "{exit}: {found}"
    );
    Ok(found)
}

#[test]
fn damaged_copies_are_found_on_every_node_and_distinguished_from_an_outage() {
    Trial::run("verify-copies", TIMEOUT, |trial| {
        let mut options = Options::plain();
        // Small segments keep the search for a copy short.
        options.settings.push("store.segment_bytes=1048576".into());
        options
            .settings
            .push("api.chunk_above_bytes=2097152".into());
        let mut fleet = Fleet::on_loopback(trial, options)?;
        let client = BlockingClient::of(fleet.node(0))?;
        // Returns the first bytes of the blob, once every node has them.
        let release = |fleet: &Fleet, uri: &str, seed, len| -> Result<Bytes> {
            let blob = sample(seed, len);
            let digest = client.write(blob.clone())?;
            client.push(uri, digest)?;
            run_weir(fleet, 0, &["ref", "pin", uri])?;
            client.download(digest)?;
            until("three copies", STEP_TIMEOUT, || {
                Ok((verify(fleet, uri, 0, "ok")?["copies"] == 3).then_some(()))
            })?;
            Ok(blob.slice(..2_000))
        };

        damage(&fleet, 2, &release(&fleet, "urn:one-copy", 1, 50_000)?)?;
        let found = verify(&fleet, "urn:one-copy", 0, "ok")?;
        ensure!(
            found["copies"] == 2 && found["damaged_copies"] == 1,
            "{found}"
        );

        for (uri, seed, len) in [
            ("urn:small", 2, 50_000),
            ("urn:file", 3, 1_100_000),
            ("urn:chunked", 4, 2_200_000),
        ] {
            let bytes = release(&fleet, uri, seed, len)?;
            (0..3).try_for_each(|node| damage(&fleet, node, &bytes))?;
            verify(&fleet, uri, 1, "damaged")?;
        }
        fleet.wait_status(0, "three damaged refs", |status| {
            status["damaged_refs"].as_array().map(Vec::len) == Some(3)
        })?;

        let bytes = release(&fleet, "urn:outage", 5, 50_000)?;
        fleet.kill_all(&[2])?;
        (0..2).try_for_each(|node| damage(&fleet, node, &bytes))?;
        verify(&fleet, "urn:outage", 1, "unknown").map(drop)
    });
}

#[test]
fn damage_in_the_bucket_is_found_right_after_a_successful_check() {
    SharedStorage::run_trial("verify-bucket", TIMEOUT, |trial, bucket| {
        let fleet = Fleet::on_loopback(trial, one_node(false))?;
        let url = bucket.url();
        let args = bucket.args();
        let mut words = vec!["archive", "set", &url];
        words.extend(args.iter().map(String::as_str));
        run_weir(&fleet, 0, &words)?;
        let release = SyntheticArtifact::new("urn:release", [sample(1, 50_000)]);
        release.push(&BlockingClient::of(fleet.node(0))?)?;
        run_weir(&fleet, 0, &["ref", "pin", &release.uri])?;
        run_weir(&fleet, 0, &["archive", "sync"])?;
        verify(&fleet, &release.uri, 0, "ok")?;

        let largest = bucket.list("")?.into_iter().max_by_key(|(_, size)| *size);
        let (name, size) = largest.context("the bucket is empty")?;
        let mut pack = bucket.read(&name)?;
        pack[size as usize / 2] ^= 1;
        bucket.write(&name, &pack)?;
        let found = verify(&fleet, &release.uri, 1, "ok")?;
        ensure!(found["archive"] == "damaged", "{found}");
        Ok(())
    });
}

#[test]
fn a_failed_build_passes_verification_only_with_a_flag() {
    Trial::run("verify-failure", TIMEOUT, |trial| {
        let fleet = Fleet::on_loopback(trial, one_node(false))?;
        let client = BlockingClient::of(fleet.node(0))?;
        let uri = "urn:fdc:buildstream.build:2020:artifact:project/app/0a1b";
        // An Artifact message with `build_error` and `strong_key`, and without `build_success`.
        let artifact = Bytes::from_static(b"\x1a\x06failed\x2a\x040a1b");
        client.push(uri, client.upload(artifact)?)?;
        verify(&fleet, uri, 1, "failed")?;
        weir_fails(&fleet, 0, &["ref", "verify", "urn:*"], uri)?;
        for flag in ["--allow-failed", "--failed"] {
            run_weir(&fleet, 0, &["ref", "verify", uri, flag])?;
        }
        Ok(())
    });
}
