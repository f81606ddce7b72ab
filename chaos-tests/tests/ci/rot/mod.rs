//! Bit rot in stored blobs and in Raft's files. The tests change bytes in the files of a stopped
//! node.
//!
//! Protects: no wrong byte is sent, and damaged copies are replaced from other replicas. No other
//! node can restore a node's votes and acknowledgements, so a node with a damaged journal stops and
//! says how to proceed. The applied state is derived, so it is rebuilt.

mod losses;
mod verify;

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use serde_json::Value;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Node, Options, row},
        support::sample,
        wait::until,
    },
    workloads::{client::BlockingClient, load::content::Digest},
};

/// Timeouts of a trial and of a single step. Only a hang reaches them.
const TIMEOUT: Duration = Duration::from_secs(400);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Offset of the first journal record, and kinds of records (`weir_journal`).
const FIRST_RECORD: usize = 40;
const RECORD_HEADER: usize = 16;
const ENTRY: u8 = 1;
const VOTE: u8 = 0x80;

/// Starts three nodes that take snapshots early.
fn three_nodes(trial: &Trial) -> Result<Fleet> {
    let mut options = Options::plain();
    let settings = ["store.segment_bytes=1048576", "raft.snapshot_entries=20"];
    options.settings.extend(settings.map(String::from));
    Fleet::on_loopback(trial, options)
}

/// Returns all files below a directory.
fn files_below(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(files_below(&path)?)
        } else {
            found.push(path)
        }
    }
    Ok(found)
}

/// Returns the file and the offset at which a node stores a blob.
fn locate_blob(node: &Node, blob: &Bytes) -> Result<Option<(PathBuf, usize)>> {
    let head = &blob[..1_000];
    for file in files_below(&node.data().join("blobs"))? {
        // The file may have been removed since it was listed.
        let bytes = fs::read(&file).unwrap_or_default();
        let at = bytes.windows(head.len()).position(|part| part == head);
        if let Some(at) = at
            && bytes.get(at..at + blob.len()) == Some(blob)
        {
            return Ok(Some((file, at)));
        }
    }
    Ok(None)
}

/// Flips a bit in the byte at offset `at` of a file.
fn flip(file: &Path, at: usize) -> Result<()> {
    let mut bytes = fs::read(file)?;
    bytes[at] ^= 0x04;
    Ok(fs::write(file, bytes)?)
}

/// Starts the first node, and waits until it is active and knows a leader.
fn restart_first_node(fleet: &mut Fleet) -> Result<()> {
    fleet.start_node(0)?;
    wait_first_node_active(fleet)
}

fn wait_first_node_active(fleet: &Fleet) -> Result<()> {
    let status = fleet.wait_status(0, "itself as active", |status| {
        row(status, "n1")["state"] == "active" && !status["leader"].is_null()
    });
    status.map(drop)
}

/// A read repairs a damaged copy immediately. The scrub repairs the others.
#[test]
fn damaged_copies_are_never_sent_and_are_repaired_from_other_replicas() {
    Trial::run("rot-blobs", TIMEOUT, |trial| {
        let mut fleet = three_nodes(trial)?;
        let client = BlockingClient::of(fleet.node(0))?;
        // The test reads the first small and the first large blob, and leaves the others to the
        // scrub.
        let blobs = [(1, 50_000), (2, 2 << 20), (3, 50_000), (4, 2 << 20)];
        let blobs = blobs.map(|(seed, len)| sample(seed, len));
        let uploads = blobs.iter().map(|blob| client.upload(blob.clone()));
        let names: Vec<Digest> = uploads.collect::<Result<_, _>>()?;
        for blob in &blobs {
            for node in fleet.nodes() {
                until("all copies", STEP_TIMEOUT, || locate_blob(node, blob))?;
            }
        }

        fleet.stop(0)?;
        for blob in &blobs {
            let found = locate_blob(fleet.node(0), blob)?;
            let (file, at) = found.context("the node does not have the blob")?;
            flip(&file, at + blob.len() / 2)?;
        }
        restart_first_node(&mut fleet)?;
        let client = BlockingClient::of(fleet.node(0))?;
        client.read_all(&names[..2])?;
        let admin = fleet.node(0).admin.clone();
        let scrub = ["scrub", "--now", "--wait", "--node", &admin];
        fleet.weir(0, &scrub, TIMEOUT)?;
        fleet.wait_status(0, "the damaged copies found and repaired", |status| {
            let row = row(status, "n1");
            row["scrub"]["damaged"].as_u64().unwrap_or(0) >= 2
                && row["repair"]["settled"] == true
                && row["repair"]["lacking_blobs"] == 0
        })?;
        for blob in &blobs {
            until("an intact copy on n1", STEP_TIMEOUT, || {
                locate_blob(fleet.node(0), blob)
            })?;
        }

        // The node now serves all four blobs without its peers.
        fleet.kill_all(&[1, 2])?;
        client.read_all(&names)?;
        fleet.ensure_running(0)
    });
}

/// Pushes `count` refs through the first node, each with its own blob.
fn push_refs(fleet: &Fleet, from: u64, count: u64) -> Result<Vec<(String, Digest)>> {
    let client = BlockingClient::of(fleet.node(0))?;
    let refs = (from..from + count).map(|number| {
        let digest = client.upload(sample(number, 2_000))?;
        let uri = format!("urn:test:{number}");
        client.push(&uri, digest)?;
        Ok((uri, digest))
    });
    refs.collect()
}

/// Fails unless these nodes serve every ref. Other errors are retried, but a response that the ref
/// does not exist is a failure.
fn ensure_refs_served(fleet: &Fleet, nodes: &[usize], refs: &[(String, Digest)]) -> Result<()> {
    for number in nodes {
        let client = BlockingClient::of(fleet.node(*number))?;
        for (uri, digest) in refs {
            let found = until(
                format!("{uri} to be found"),
                STEP_TIMEOUT,
                || match client.fetch(uri) {
                    Ok(found) => Ok(Some(found)),
                    Err(rejection) if rejection.is_absence() => bail!("{uri} is gone: {rejection}"),
                    Err(_) => Ok(None),
                },
            )?;
            ensure!(found == *digest, "{uri} points to another blob");
        }
    }
    Ok(())
}

/// Returns the sorted files with this suffix in a directory of the first node.
fn files(fleet: &Fleet, directory: &str, suffix: &str) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(fleet.node(0).data().join(directory))?;
    let files = entries.map(|entry| Ok(entry?.path()));
    let mut files = files.collect::<Result<Vec<_>>>()?;
    files.retain(|file| file.to_string_lossy().ends_with(suffix));
    files.sort();
    Ok(files)
}

/// Returns the database file of the first node's applied state.
fn state_file(fleet: &Fleet) -> Result<PathBuf> {
    let state = fleet.node(0).data().join("state");
    let marker = fs::read_to_string(state.join("current"))?;
    let Some(name) = marker.split(' ').nth(1) else {
        bail!("the marker names no database: {marker}");
    };
    Ok(state.join(name).join("db"))
}

/// Returns the first journal segment, and the offset of its first payload of this kind.
fn payload(fleet: &Fleet, kind: u8) -> Result<(PathBuf, usize)> {
    let segment = files(fleet, "raft/log", ".segment")?.remove(0);
    let bytes = fs::read(&segment)?;
    let mut at = FIRST_RECORD;
    while let Some(header) = bytes.get(at..at + RECORD_HEADER) {
        let len = u32::from_le_bytes([0, 1, 2, 3].map(|byte| header[byte])) as usize;
        match header[12] {
            0 => break,
            other if other == kind && len > 0 => return Ok((segment, at + RECORD_HEADER)),
            _ => at += RECORD_HEADER + len.next_multiple_of(8),
        }
    }
    bail!("{} has no record of kind {kind}", segment.display())
}

#[test]
fn a_damaged_journal_or_vote_stops_the_node_with_recovery_instructions() {
    Trial::run("rot-journal", TIMEOUT, |trial| {
        let mut fleet = three_nodes(trial)?;
        let mut refs = push_refs(&fleet, 1, 6)?;
        fleet.stop(0)?;
        for kind in [ENTRY, VOTE] {
            let (segment, at) = payload(&fleet, kind)?;
            flip(&segment, at)?;
            let before = fs::read(&segment)?;
            let printed = fleet.start_rejected(0)?;
            let name = segment.file_name().unwrap_or_default().to_string_lossy();
            for part in [
                &*name,
                "is damaged at offset",
                "weir node remove --dead n1",
                "weir join",
            ] {
                ensure!(printed.contains(part), "{part:?} is not in: {printed}");
            }
            ensure!(
                fs::read(&segment)? == before,
                "the node changed the damaged segment"
            );
            flip(&segment, at)?;
        }
        // With the damage undone, the node starts again.
        restart_first_node(&mut fleet)?;
        ensure_refs_served(&fleet, &[0], &refs)?;
        fleet.stop(0)?;

        // The test now follows the advice in the error message.
        let (segment, at) = payload(&fleet, ENTRY)?;
        flip(&segment, at)?;
        fleet.start_rejected(0)?;
        fleet.erase(0)?;
        fleet.join(0)?;
        restart_first_node(&mut fleet)?;
        refs.extend(push_refs(&fleet, 100, 2)?);
        ensure_refs_served(&fleet, &[0, 1, 2], &refs)
    });
}

/// A way to damage a file: its name and the function that does it.
type Damage = (&'static str, fn(&mut Vec<u8>));

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn damaged_applied_state_is_rebuilt() {
        Trial::run("rot-rows", TIMEOUT, |trial| {
            let mut fleet = three_nodes(trial)?;
            // These pushes exceed the snapshot interval, so the rebuild needs both a snapshot and
            // the journal.
            let mut refs = push_refs(&fleet, 1, 30)?;
            let damages: [Damage; 3] = [
                ("changed", |bytes| {
                    bytes.iter_mut().step_by(97).for_each(|byte| *byte ^= 0x55)
                }),
                ("cut off", |bytes| bytes.truncate(bytes.len() / 3)),
                ("emptied", Vec::clear),
            ];
            for (round, (how, damage)) in (1..).zip(damages) {
                trial.step(format!("the applied state is {how}"));
                fleet.stop(0)?;
                let file = state_file(&fleet)?;
                let mut bytes = fs::read(&file)?;
                damage(&mut bytes);
                fs::write(&file, bytes)?;
                restart_first_node(&mut fleet)?;
                ensure_refs_served(&fleet, &[0], &refs)?;
                fleet.ensure_running(0)?;
                refs.extend(push_refs(&fleet, 100 * round, 2)?);
            }
            ensure_refs_served(&fleet, &[0, 1, 2], &refs)
        });
    }

    /// A node does not need its snapshot while its applied state is intact. If both are damaged, it
    /// gets the state from the other nodes, or exits with an explanation.
    #[test]
    #[ignore = "long"]
    fn a_damaged_snapshot_loses_no_ref() {
        Trial::run("rot-snapshot", TIMEOUT, |trial| {
            let mut fleet = three_nodes(trial)?;
            let refs = push_refs(&fleet, 1, 45)?;
            let snapshot = |fleet: &Fleet| {
                until("a snapshot", STEP_TIMEOUT, || {
                    Ok(files(fleet, "raft/snapshots", ".snapshot")?.pop())
                })
            };
            snapshot(&fleet)?;
            fleet.stop(0)?;
            let file = snapshot(&fleet)?;
            let middle = fs::metadata(&file)?.len() as usize / 2;
            flip(&file, middle)?;
            restart_first_node(&mut fleet)?;
            ensure_refs_served(&fleet, &[0], &refs)?;
            fleet.stop(0)?;

            // The offsets are in the header and in the middle of the snapshot.
            for at in [24, middle] {
                let file = snapshot(&fleet)?;
                flip(&file, at)?;
                fs::write(state_file(&fleet)?, b"no rows")?;
                fleet.start_node(0)?;
                until("the node to rejoin or exit", STEP_TIMEOUT, || {
                    let is_up = |status: Value| row(&status, "n1")["state"] == "active";
                    let leads = |status: Value| !status["leader"].is_null();
                    let is_back =
                        fleet.status(1).is_ok_and(is_up) && fleet.status(0).is_ok_and(leads);
                    Ok((fleet.has_ended(0)? || is_back).then_some(()))
                })?;
                if let Err(ended) = fleet.ensure_running(0) {
                    let printed = ended.to_string();
                    ensure!(!printed.contains("exit status: 0"), "{printed}");
                    let name = file.file_name().unwrap_or_default().to_string_lossy();
                    for part in [&*name, "weir join"] {
                        ensure!(printed.contains(part), "{part:?} is not in: {printed}");
                    }
                    break;
                }
                ensure_refs_served(&fleet, &[0], &refs)?;
                fleet.stop(0)?;
            }
            ensure_refs_served(&fleet, &[1, 2], &refs)
        });
    }
}
