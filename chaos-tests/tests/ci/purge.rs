//! Purges of blobs.
//!
//! Protects: a purge holds after a restart without a quorum, until it is lifted.

use std::time::Duration;

use anyhow::ensure;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        support::{run_weir, sample},
        wait::until,
    },
    workloads::client::BlockingClient,
};

const TIMEOUT: Duration = Duration::from_secs(600);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn a_purge_holds_after_a_restart_without_a_quorum_until_it_is_lifted() {
    Trial::run("purge-restart", TIMEOUT, |trial| {
        let mut fleet = Fleet::on_loopback(trial, Options::plain())?;
        let secret = sample(1, 500);
        let digest = BlockingClient::of(fleet.node(0))?.upload(secret.clone())?;
        let printed = run_weir(&fleet, 1, &["blob", "purge", &digest.hex(), "--yes"])?;
        ensure!(printed.matches(": erased").count() == 3, "{printed}");

        fleet.kill_all(&[0, 1, 2])?;
        fleet.start_node(0)?;
        let client = BlockingClient::of(fleet.node(0))?;
        // Any other upload fails without a write quorum.
        until("an upload that is discarded", STEP_TIMEOUT, || {
            Ok(client.upload(secret.clone()).ok())
        })?;
        ensure!(client.read(digest).is_err());
        let printed = run_weir(&fleet, 0, &["blob", "purges"])?;
        ensure!(
            printed.contains(&digest.hex()) && printed.contains("no majority"),
            "{printed}"
        );

        fleet.start_all(&[1, 2])?;
        fleet.wait_leader()?;
        run_weir(&fleet, 0, &["blob", "unpurge", &digest.to_string()])?;
        until("an upload that is stored", STEP_TIMEOUT, || {
            let stored = client.upload(secret.clone()).ok();
            Ok(stored.and_then(|digest| client.read(digest).ok()))
        })?;

        let is_pending = |fleet: &Fleet| {
            anyhow::Ok(run_weir(fleet, 0, &["status"])?.contains("not erased yet on n3:"))
        };
        fleet.kill(2);
        fleet.wait_other_leader(2)?;
        let (blob, admin) = (digest.hex(), fleet.node(0).admin.clone());
        let _purge = fleet.spawn_weir(0, &["blob", "purge", &blob, "--yes", "--node", &admin])?;
        until("the pending purge in the status", STEP_TIMEOUT, || {
            Ok(is_pending(&fleet)?.then_some(()))
        })?;
        fleet.start_node(2)?;
        until("the purge to finish", STEP_TIMEOUT, || {
            Ok((!is_pending(&fleet)?).then_some(()))
        })
    });
}
