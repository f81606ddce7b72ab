//! Protects: with `--dry-run`, a command that unpins or revokes changes nothing; with `--yes` it does.

use std::{fs, time::Duration};

use anyhow::ensure;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::Fleet,
        support::{
            documents, ensure_contains, one_node, put_and_get, run_weir, sample, weir_fails,
        },
    },
    workloads::client::BlockingClient,
};

const TIMEOUT: Duration = Duration::from_secs(300);

#[test]
fn unpinning_and_revoking_change_nothing_in_a_dry_run() {
    Trial::run("dry-runs", TIMEOUT, |trial| {
        let mut fleet = Fleet::on_loopback(trial, one_node(false))?;
        let client = BlockingClient::of(fleet.node(0))?;
        client.push("urn:release", client.upload(sample(1, 99))?)?;
        let run = |line: &str| run_weir(&fleet, 0, &Vec::from_iter(line.split(' ')));

        run("ref pin urn:release --name 1.0")?;
        ensure_contains(
            &run("ref unpin --name 1.0 -n")?,
            "1 ref would not be pinned",
        )?;
        ensure_contains(&run("ref unpin --name 1.0 --yes")?, "1 ref is not pinned")?;
        weir_fails(
            &fleet,
            0,
            &["ref", "unpin", "--name", "1.0", "-n"],
            "no pin",
        )?;

        let create = ["client-token", "create", "ci", "--may", "push"];
        let created = documents(&fleet, &create)?.remove(0);
        let token = created["token"].as_str().unwrap_or_default();
        ensure_contains(
            &run("client-token revoke ci --dry-run")?,
            "would be revoked",
        )?;
        ensure!(put_and_get(&fleet, token)? == [200; 2]);
        run("client-token revoke ci --yes")?;
        ensure!(put_and_get(&fleet, token)? == [401; 2]);

        let certs = trial.dir().join("clients");
        let dir = certs.display().to_string();
        let in_certs = |words: &[&str]| {
            fleet.weir(0, &[&["certs"], words, &["--dir", &dir]].concat(), TIMEOUT)
        };
        in_certs(&["client", "laptop"])?;
        let list = fs::read(certs.join("crl.pem"))?;
        in_certs(&["revoke", "laptop", "--dry-run"])?;
        ensure!(fs::read(certs.join("crl.pem"))? == list);
        in_certs(&["revoke", "laptop", "--yes"])?;
        ensure!(fs::read(certs.join("crl.pem"))? != list);

        let invitation = run("join-token create")?;
        ensure_contains(&run("join-token revoke --dry-run")?, "would be revoked")?;
        let node = fleet.make()?;
        fleet.join_with(node, &[invitation.trim()])
    });
}
