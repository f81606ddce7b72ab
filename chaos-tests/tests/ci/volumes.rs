//! Nodes whose volume runs full, turns read-only or vanishes.
//!
//! Protects: no volume fault loses an acknowledged write; a node whose volume fails reports it and
//! continues without the volume; a node that cannot continue stops and says what to do.

use std::{fs, time::Duration};

use anyhow::{Result, bail, ensure};
use serde_json::Value;
use tonic::Code;
use weir_chaos_tests::{
    faults::rig::{FileSystem, VolumeSpec},
    harness::{
        fleet::{Fleet, Options, row},
        support::{in_a_testbed, sample},
        wait::until,
    },
    workloads::{client::BlockingClient, load::content::Digest},
};

/// Timeouts of a trial and of a single step. Only a hang reaches them.
const TIMEOUT: Duration = Duration::from_secs(400);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Number of inodes of a volume. A node needs a few hundred.
const INODES: u64 = 2048;

/// Returns options for nodes with small segments on small volumes.
pub(crate) fn small_volume_options(nodes: usize) -> Options {
    let settings = [
        "store.segment_bytes=1048576",
        "store.capacity=134217728",
        "raft.snapshot_entries=20",
    ];
    Options {
        nodes,
        settings: settings.map(String::from).to_vec(),
        volume: VolumeSpec {
            inodes: INODES,
            ..VolumeSpec::default()
        },
        ..Options::default()
    }
}

/// Uploads blobs until one is rejected, and returns the accepted ones. The open segment still has
/// free space when the volume has none.
fn upload_until_rejected(client: &BlockingClient, seed: u64, len: usize) -> Result<Vec<Digest>> {
    let mut stored = Vec::new();
    loop {
        match client.upload(sample(seed + stored.len() as u64, len)) {
            Ok(digest) => stored.push(digest),
            Err(rejection) if rejection.code == Code::ResourceExhausted => return Ok(stored),
            Err(rejection) => return Err(rejection.into()),
        }
        ensure!(stored.len() < 100, "a full volume accepted 100 uploads");
    }
}

/// Retries a call until it succeeds or the step times out.
pub(crate) fn retry<T, E: std::fmt::Display>(
    what: &str,
    mut call: impl FnMut() -> Result<T, E>,
) -> Result<T> {
    let mut last = String::new();
    let done = until(what, STEP_TIMEOUT, || match call() {
        Ok(response) => Ok(Some(response)),
        Err(error) => {
            last = error.to_string();
            Ok(None)
        }
    });
    done.map_err(|error| anyhow::anyhow!("{error}; last error: {last}"))
}

fn retry_upload(client: &BlockingClient, seed: u64, len: usize) -> Result<Digest> {
    retry("uploads to work again without a restart", || {
        client.upload(sample(seed, len))
    })
}

fn ensure_absent(client: &BlockingClient, uri: &str) -> Result<()> {
    match client.fetch(uri) {
        Err(rejection) if rejection.is_absence() => Ok(()),
        other => bail!("{uri}: {other:?}"),
    }
}

#[test]
fn a_full_volume_rejects_uploads_until_it_has_space_again() {
    in_a_testbed(
        "volume-full",
        TIMEOUT,
        small_volume_options(1),
        check_full_volume,
    );
}

/// On file systems that cannot reserve space, such as NFS, the write itself fails on a full disk.
#[test]
fn a_full_volume_without_preallocation_rejects_uploads_until_it_has_space_again() {
    let mut options = small_volume_options(1);
    options.volume.file_system = FileSystem::Ext4WithoutExtents;
    in_a_testbed("volume-full-nfs", TIMEOUT, options, check_full_volume);
}

#[test]
fn a_full_xfs_rejects_uploads_until_it_has_space_again() {
    let mut options = small_volume_options(1);
    options.volume.file_system = FileSystem::Xfs;
    in_a_testbed("volume-full-xfs", TIMEOUT, options, check_full_volume);
}

/// On btrfs, even overwriting and truncating a file need space.
#[test]
fn a_full_btrfs_rejects_uploads_until_it_has_space_again() {
    let mut options = small_volume_options(1);
    options.volume.file_system = FileSystem::Btrfs;
    in_a_testbed("volume-full-btrfs", TIMEOUT, options, check_full_volume);
}

fn check_full_volume(fleet: &mut Fleet) -> Result<()> {
    let _network = fleet.enter()?;
    let client = BlockingClient::of(fleet.node(0))?;
    let first = client.upload(sample(1, 5_000))?;
    client.push("urn:test:first", first)?;

    fleet.fill(0, Some(0))?;
    // Filling may take so long that the node closes idle connections.
    let client = BlockingClient::of(fleet.node(0))?;
    let mut stored = upload_until_rejected(&client, 100, 60_000)?;
    stored.push(first);
    // A large upload is rejected too, and the stored data stays readable.
    ensure!(upload_until_rejected(&client, 300, 2 << 20)?.is_empty());
    client.read_all(&stored)?;
    ensure!(client.fetch("urn:test:first")? == first);
    ensure_absent(&client, "urn:test:unknown")?;
    fleet.ensure_running(0)?;

    fleet.remove_ballast(0)?;
    stored.push(retry_upload(&client, 500, 60_000)?);
    stored.push(retry_upload(&client, 501, 2 << 20)?);
    client.push("urn:test:second", stored[0])?;
    client.read_all(&stored)?;
    fleet.wait_status(0, "its volume in use", |status| {
        row(status, "n1")["volume"] == "ok"
    })?;

    fleet.stop(0)?;
    fleet.start_node(0)?;
    fleet.wait_members()?;
    BlockingClient::of(fleet.node(0))?.read_all(&stored)
}

#[test]
fn a_volume_without_free_inodes_rejects_uploads_until_it_has_inodes_again() {
    in_a_testbed("volume-inodes", TIMEOUT, small_volume_options(1), |fleet| {
        let _network = fleet.enter()?;
        let client = BlockingClient::of(fleet.node(0))?;
        let first = client.upload(sample(1, 2 << 20))?;

        fleet.fill(0, None)?;
        ensure!(upload_until_rejected(&client, 100, 2 << 20)?.is_empty());
        let mut stored = upload_until_rejected(&client, 200, 60_000)?;
        stored.push(first);
        client.read_all(&stored)?;
        fleet.ensure_running(0)?;
        ensure!(fleet.status(0)?.to_string().contains("no inodes"));
        fleet.kill(0);
        fleet.start_all(&[0])?;
        retry("a read after the restart", || client.read_all(&stored))?;

        fleet.remove_ballast(0)?;
        stored.push(retry_upload(&client, 500, 2 << 20)?);
        stored.push(retry_upload(&client, 501, 60_000)?);
        client.read_all(&stored)
    });
}

/// A vote is a write to the Raft journal, which must succeed even on a full volume.
#[test]
fn a_node_with_a_full_volume_starts_votes_and_serves_requests() {
    in_a_testbed(
        "volume-full-voter",
        TIMEOUT,
        small_volume_options(3),
        |fleet| {
            let _network = fleet.enter()?;
            let client = BlockingClient::of(fleet.node(0))?;
            let first = client.upload(sample(1, 5_000))?;
            client.push("urn:test:first", first)?;
            fleet.fill(0, Some(0))?;

            // The node restarts on the full volume, as a follower.
            fleet.kill(0);
            fleet.wait_other_leader(0)?;
            fleet.start_node(0)?;
            // The other nodes store the blobs for which the full node has no space.
            let client = BlockingClient::of(fleet.node(0))?;
            let stored = retry("an upload through the full node", || {
                client.upload(sample(2, 60_000))
            })?;
            // Once the leader is killed, an election needs the full node. That node may even win,
            // because its reserve has space for the Raft log.
            let leader = fleet.wait_other_leader(0)?;
            fleet.kill(leader);
            fleet.wait_other_leader(leader)?;
            retry("a push that needs the full node", || {
                client.push("urn:test:second", stored)
            })?;
            ensure!(client.fetch("urn:test:first")? == first);
            ensure_absent(&client, "urn:test:unknown")?;
            client.read_all(&[first, stored])?;
            fleet.ensure_running(0)
        },
    );
}

/// Uploads a small and a large blob through a node, and returns their digests.
fn store(fleet: &Fleet, number: usize, seed: u64) -> Result<[Digest; 2]> {
    let client = BlockingClient::of(fleet.node(number))?;
    let upload = |len| {
        retry("an upload to be acknowledged", || {
            client.upload(sample(seed, len))
        })
    };
    Ok([upload(50_000)?, upload(2 << 20)?])
}

/// Returns `true` if a status document reports the volume of n1 as out of use.
fn is_fenced(status: &Value) -> bool {
    let row = row(status, "n1");
    row["volume"].as_str().is_some_and(|volume| volume != "ok")
}

/// Uploads through another node until that node reports the volume of n1 as out of use. Without
/// writes, n1 might never notice the fault.
fn write_until_fenced(fleet: &Fleet, stored: &mut Vec<Digest>) -> Result<()> {
    let client = BlockingClient::of(fleet.node(1))?;
    let mut seed = 1_000;
    until("the volume of n1 to be out of use", STEP_TIMEOUT, || {
        seed += 1;
        stored.extend(client.upload(sample(seed, 20_000)));
        Ok(is_fenced(&fleet.status(1)?).then_some(()))
    })
}

fn three_with_inodes() -> Options {
    let mut options = small_volume_options(3);
    options.volume.inodes = 4 * INODES;
    options
}

#[test]
fn a_volume_that_turns_read_only_is_fenced_and_its_node_is_a_gateway() {
    in_a_testbed("volume-read-only", TIMEOUT, three_with_inodes(), |fleet| {
        let _network = fleet.enter()?;
        let mut stored = store(fleet, 0, 1)?.to_vec();
        let client = BlockingClient::of(fleet.node(0))?;
        client.push("urn:test:before", stored[0])?;

        fleet.read_only(0)?;
        // Two of three owners are enough, also for uploads through n1.
        stored.extend(store(fleet, 0, 2)?);
        write_until_fenced(fleet, &mut stored)?;
        for number in 0..3 {
            let status = fleet.wait_status(number, "the volume of n1 out of use", is_fenced)?;
            let weaker = status["weaker"].to_string();
            ensure!(weaker.contains("n1"), "{weaker}");
        }
        // n1 still works as a gateway for blobs.
        stored.extend(store(fleet, 0, 3)?);
        // The Raft journal of n1 was on the same volume, so n1 rejects pushes immediately. The
        // other nodes still accept them.
        until(
            "a push to be rejected with a clear reason",
            STEP_TIMEOUT,
            || {
                let push = client.push("urn:test:refused", stored[2]);
                let ensure_contains =
                    |error: String| error.contains("raft on this node has stopped");
                Ok(push
                    .is_err_and(|error| ensure_contains(error.message))
                    .then_some(()))
            },
        )?;
        for number in 1..3 {
            let client = BlockingClient::of(fleet.node(number))?;
            retry("a push through another node", || {
                client.push("urn:test:after", stored[2])
            })?;
            for uri in ["urn:test:before", "urn:test:after"] {
                retry("a fetch", || client.fetch(uri))?;
            }
        }
        for number in 0..3 {
            BlockingClient::of(fleet.node(number))?.read_all(&stored)?;
        }
        fleet.ensure_running(0)
    });
}

#[test]
fn a_volume_that_vanishes_is_noticed_and_nothing_is_written_in_its_place() {
    in_a_testbed("volume-vanishes", TIMEOUT, three_with_inodes(), |fleet| {
        let _network = fleet.enter()?;
        let mut stored = store(fleet, 0, 1)?.to_vec();
        // From outside the testbed, this path is the directory underneath the mount.
        let mount = fleet.node(0).volume()?.path().to_owned();
        let empty = |when: &str| -> Result<()> {
            let left: Vec<_> = fs::read_dir(&mount)?.collect();
            ensure!(left.is_empty(), "{when}: {left:?}");
            Ok(())
        };

        fleet.vanish(0)?;
        stored.extend(store(fleet, 1, 2)?);
        write_until_fenced(fleet, &mut stored)?;
        empty("once it was noticed")?;
        if fleet.has_ended(0)? {
            let log = fs::read_to_string(fleet.node(0).log())?;
            ensure!(log.contains(&*mount.to_string_lossy()), "{log}");
        } else {
            let status = fleet.wait_status(0, "its own volume out of use", is_fenced)?;
            let reason = row(&status, "n1")["why"].as_str().unwrap_or_default();
            ensure!(reason.len() > 10, "the reason {reason:?} is too short");
        }
        for number in 1..3 {
            BlockingClient::of(fleet.node(number))?.read_all(&stored)?;
        }
        fleet.kill(0);
        empty("once it was stopped")?;

        // The node does not create a new data directory at the empty mount point.
        let printed = fleet.start_rejected(0)?;
        ensure!(printed.contains("holds no node"), "{printed}");
        empty("once it was started again")
    });
}
