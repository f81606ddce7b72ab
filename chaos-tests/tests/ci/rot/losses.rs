//! Data that a single node loses while it is down.
//!
//! Protects: the node logs the loss when it starts, and the status names the damaged release before
//! any client requests it; `weir fsck --repair` hides no loss.

use std::os::unix::fs::{MetadataExt, chown};

use weir_chaos_tests::{
    harness::support::{ensure_contains, one_node, run_weir},
    workloads::synthetic_artifact::SyntheticArtifact,
};

use super::*;

/// Pins a release, lets `lose` destroy its blob, waits for the status to report it, and returns the
/// node's log. `lose` gets the file and offset of the blob, and must stop the node.
fn check_reported(
    trial: &Trial,
    len: usize,
    lose: impl FnOnce(&mut Fleet, &Path, usize) -> Result<()>,
) -> Result<String> {
    let mut options = one_node(false);
    options.settings.push("store.segment_bytes=1048576".into());
    let mut fleet = Fleet::on_loopback(trial, options)?;
    let blob = sample(1, len);
    let release = SyntheticArtifact::new("urn:release", [blob.clone()]);
    release.push(&BlockingClient::of(fleet.node(0))?)?;
    run_weir(&fleet, 0, &["ref", "pin", &release.uri, "--name", "1.0"])?;
    fleet.wait_status(0, "the end of the pin's pass", |status| {
        status["retention_pass_pending"] == false
    })?;
    let (file, at) = until("the copy", STEP_TIMEOUT, || {
        locate_blob(fleet.node(0), &blob)
    })?;
    lose(&mut fleet, &file, at)?;
    restart_first_node(&mut fleet)?;
    fleet.wait_status(0, "the damaged release", |status| {
        status["damaged_refs"][0]["uri"] == "urn:release"
    })?;
    ensure_contains(&run_weir(&fleet, 0, &["status"])?, "weir  degraded")?;
    Ok(fs::read_to_string(fleet.node(0).log())?)
}

#[test]
fn a_file_that_is_missing_after_a_clean_stop_is_reported() {
    Trial::run("loss-clean-stop", TIMEOUT, |trial| {
        let log = check_reported(trial, 2 << 20, |fleet, file, _| {
            fleet.stop(0)?;
            Ok(fs::remove_file(file)?)
        })?;
        ensure_contains(&log, "the volume has lost stored blobs")
    });
}

#[test]
fn a_record_that_looks_unfinished_after_a_crash_is_reported() {
    Trial::run("loss-crash", TIMEOUT, |trial| {
        let log = check_reported(trial, 50_000, |fleet, file, at| {
            fleet.kill(0);
            flip(file, at + 9)
        })?;
        ensure_contains(&log, "dropped invalid records")
    });
}

/// If the test runs as root, it also checks that the new files belong to the node's user.
#[test]
fn a_record_that_a_repair_has_removed_is_reported() {
    Trial::run("loss-repair", TIMEOUT, |trial| {
        let repair = |fleet: &mut Fleet, file: &Path, at: usize| {
            fleet.stop(0)?;
            flip(file, at + 9)?;
            let data = fleet.node(0).data();
            let blobs = fleet.node(0).data().join("blobs");
            if rustix::process::geteuid().is_root() {
                chown(&blobs, Some(1_000), None)?;
            }
            fleet.weir(
                0,
                &["fsck", &data.to_string_lossy(), "--repair"],
                STEP_TIMEOUT,
            )?;
            let owner = fs::metadata(&blobs)?.uid();
            for file in files_below(&blobs)? {
                ensure!(fs::metadata(&file)?.uid() == owner, "{}", file.display());
            }
            fleet.fsck(&[0])
        };
        check_reported(trial, 50_000, repair).map(drop)
    });
}
