//! Protects: archived closures free their disk space and are copied back on demand; releases share
//! their bytes in the bucket; a bucket outage affects only the blobs that were evicted.

use anyhow::{Result, ensure};
use bytes::Bytes;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        object_storage::ObjectStorage,
        support::{run_weir, sample},
        wait::{eventually, until},
    },
    workloads::{
        client::{BlockingClient, displace},
        synthetic_artifact::SyntheticArtifact,
    },
};

use super::{
    STEP_TIMEOUT, TIMEOUT, ensure_intact, is_archived, set_archive, sync, wait_archived,
    wait_status,
};

/// Capacity of each node.
const CAPACITY_MIB: u64 = 48;

/// Size of an image. It is large enough for nodes to store the image as chunks.
const IMAGE_BYTES: usize = 17 << 20;

const RULES: &str = "[[rule]]\nname = 'releases'\nuri = 'urn:release:*'\nkeep = 'forever'\n\
                     archive = true\n\
                     [[rule]]\nname = 'nightlies'\nuri = 'urn:nightly:*'\nkeep = '9d'\n";

/// Archives two releases that differ in a few bytes of a large image. Returns the second.
fn archive_two_similar_releases(
    fleet: &Fleet,
    bucket: &ObjectStorage,
) -> Result<SyntheticArtifact> {
    fleet
        .trial()
        .step("a second release adds only its new bytes");
    let client = BlockingClient::of(fleet.node(0))?;
    let pack_bytes =
        || -> Result<u64> { Ok(bucket.list("packs/")?.iter().map(|(_, size)| size).sum()) };
    let archive = |uri, image: Bytes| {
        let shared = (1..=20).map(|seed| sample(seed, 10_000));
        let release = SyntheticArtifact::new(uri, shared.chain([image]));
        let before = pack_bytes()?;
        release.push(&client)?;
        wait_archived(fleet, &release)?;
        anyhow::Ok((release, usize::try_from(pack_bytes()? - before)?))
    };
    let image = sample(0, IMAGE_BYTES);
    let (_, added) = archive("urn:release:1", image.clone())?;
    ensure!(added > IMAGE_BYTES, "the first release added {added} bytes");

    let (front, back) = image.split_at(IMAGE_BYTES / 2);
    let (second, added) = archive("urn:release:2", [front, b"patch", back].concat().into())?;
    // The chunks around the patch are new.
    ensure!(
        added < IMAGE_BYTES / 4,
        "the second release added {added} bytes"
    );
    Ok(second)
}

/// Fills the volumes until FindMissingBlobs reports every file of these archived releases.
fn evict(fleet: &Fleet, releases: &[&SyntheticArtifact]) -> Result<()> {
    const ROUNDS: u64 = 4;
    let client = BlockingClient::of(fleet.node(0))?;
    let mut left = 0;
    for round in 1..=ROUNDS {
        fleet
            .trial()
            .step(format!("filling the volumes, round {round}"));
        // A retention mark outlasts the pass during which it was set, so two passes are needed.
        for _ in 0..2 {
            fleet.start_retention_pass(RULES)?;
            fleet.wait_status(0, "a retention pass", |status| {
                status["retention_pass_pending"] == false
            })?;
        }
        displace(&fleet.node(0).client, round, 2 * CAPACITY_MIB)?;
        left = 0;
        for release in releases {
            ensure!(is_archived(fleet, release)?, "{} was released", release.uri);
            left += release.files.len() - release.missing_files(&client)?;
        }
        if left == 0 {
            break;
        }
    }
    ensure!(left == 0, "{left} archived files were not evicted");
    Ok(())
}

fn survive_an_outage(
    fleet: &Fleet,
    bucket: &mut ObjectStorage,
    evicted: &SyntheticArtifact,
    local: &SyntheticArtifact,
) -> Result<()> {
    fleet.trial().step("the bucket is down");
    let client = BlockingClient::of(fleet.node(1))?;
    bucket.kill();
    let late = small("urn:release:late", 500);
    eventually("space for a push", STEP_TIMEOUT, || late.push(&client))?;
    late.pull(&client)?;
    local.pull(&client)?;
    // A hit would make the build fail when it reads the files.
    let fetched = client.fetch(&evicted.uri);
    let is_miss = fetched
        .as_ref()
        .is_err_and(|error| error.is_absence() || error.is_unconfirmed_miss());
    ensure!(is_miss, "an unreachable closure is not a miss: {fetched:?}");
    wait_status(fleet, "a waiting ref and the error", |status| {
        status["waiting_refs"] == 1 && status["waiting_since"] != 0 && status["error"].is_string()
    })?;
    fleet.wait_status(1, "the archive's error", |status| {
        status["archive"]["error"].is_string()
    })?;
    ensure!(
        !is_archived(fleet, &late)?,
        "a ref was archived while the bucket was down"
    );

    fleet.trial().step("the bucket is back");
    bucket.restart()?;
    wait_archived(fleet, &late)?;
    wait_status(fleet, "the error to be cleared", |status| {
        status["waiting_refs"] == 0 && status["error"].is_null()
    })?;
    eventually("the evicted release", STEP_TIMEOUT, || {
        evicted.pull(&client)
    })?;
    sync(fleet)?;
    ensure_intact(fleet)
}

/// Returns an artifact of five files with consecutive seeds.
fn small(uri: &str, seed: u64) -> SyntheticArtifact {
    SyntheticArtifact::new(uri, (seed..seed + 5).map(|seed| sample(seed, 20_000)))
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn archived_closures_are_evicted_and_copied_back_on_demand() {
        Trial::run("archive-eviction", TIMEOUT, |trial| {
            let mut bucket = ObjectStorage::spawn(trial)?;
            let options = Options {
                nodes: 2,
                settings: vec![
                    "store.segment_bytes=2097152".into(),
                    format!("store.capacity={}", CAPACITY_MIB << 20),
                ],
                cluster: vec!["lease=5s".into()],
                may_fill: true,
                ..Options::plain()
            };
            let fleet = Fleet::on_loopback(trial, options)?;
            let one = BlockingClient::of(fleet.node(0))?;
            let two = BlockingClient::of(fleet.node(1))?;
            bucket.wait_ready()?;
            set_archive(&fleet, &bucket, &[])?;
            fleet.set_retention(RULES)?;

            let nightly = small("urn:nightly:1", 100);
            nightly.push(&one)?;
            // After the eviction, each of these stays only in the bucket until a step uses it.
            let fetched = small("urn:release:fetched", 200);
            let unreachable = small("urn:release:unreachable", 300);
            let dormant = small("urn:release:dormant", 400);
            for release in [&fetched, &unreachable, &dormant] {
                release.push(&one)?;
                wait_archived(&fleet, release)?;
            }
            let image = archive_two_similar_releases(&fleet, &bucket)?;

            evict(&fleet, &[&fetched, &unreachable, &dormant, &image])?;
            ensure!(
                !is_archived(&fleet, &nightly)?,
                "a nightly was archived although its rule does not archive"
            );
            ensure!(
                nightly.missing_files(&one)? == 0,
                "a retained ref was evicted"
            );

            trial.step("a fetch through one node, and reads through the other");
            image.fetch(&one)?;
            image.read(&two)?;

            trial.step("a fetch alone brings a closure back");
            fetched.fetch(&two)?;
            until("the closure to be copied back", STEP_TIMEOUT, || {
                Ok((fetched.missing_files(&one)? == 0).then_some(()))
            })?;

            survive_an_outage(&fleet, &mut bucket, &unreachable, &nightly)?;

            trial.step("removing the archive brings back what only the bucket has");
            ensure!(
                dormant.missing_files(&one)? > 0,
                "the release is already back on disk"
            );
            run_weir(&fleet, 0, &["archive", "remove"])?;
            bucket.kill();
            dormant.pull(&two)?;
            image.pull(&one)
        });
    }
}
