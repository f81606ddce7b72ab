//! Uploads without TLS from another machine.

use std::time::Duration;

use anyhow::ensure;
use tonic::Code;
use weir_chaos_tests::{
    harness::{
        fleet::Options,
        support::{in_a_testbed, one_node, sample},
    },
    workloads::client::BlockingClient,
};

/// Timeout that only a hang reaches.
const TIMEOUT: Duration = Duration::from_secs(600);

#[test]
fn uploads_from_other_machines_need_tls() {
    let mut options = one_node(false);
    options.settings = Options::default().settings;
    let setting = "tls.allow_insecure_push=false";
    options.settings.push(setting.into());
    in_a_testbed("tls-insecure", TIMEOUT, options, |fleet| {
        let _network = fleet.enter()?;
        let client = BlockingClient::of(fleet.node(0))?;
        let digest = sample(1, 1_000);
        let rejection = client
            .upload(digest)
            .expect_err("an unencrypted upload was accepted");
        ensure!(rejection.code == Code::PermissionDenied, "{rejection}");
        let ensure_contains = rejection.message.contains("tls.allow_insecure_push");
        ensure!(ensure_contains, "{rejection}");
        // Reads do not need TLS.
        let absent = client
            .fetch("urn:test:unknown")
            .expect_err("the ref exists");
        ensure!(absent.is_absence(), "{absent}");
        Ok(())
    });
}
