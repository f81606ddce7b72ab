//! `weir ref export`, and `weir import` of its folder.
//!
//! Protects: refs arrive in another cluster as they were, or the operator is told.

use std::{fs, time::Duration};

use anyhow::{Result, ensure};
use weir_chaos_tests::{Trial, client::BlockingClient, fleet::Fleet};

use crate::{support::sample, tls::one_node};

/// Bounds for a hang.
const LIMIT: Duration = Duration::from_secs(120);
const COMMAND_LIMIT: Duration = Duration::from_secs(60);

fn weir(fleet: &Fleet, words: &[&str]) -> Result<String> {
    let words = [words, &["--node", &fleet.node(0).admin]].concat();
    fleet.weir(0, &words, COMMAND_LIMIT)
}

fn import(fleet: &Fleet, archive: &str) -> Result<String> {
    fleet.weir(
        0,
        &["import", archive, &fleet.node(0).client],
        COMMAND_LIMIT,
    )
}

#[test]
fn an_export_that_was_cut_off_can_be_used_and_continued() {
    Trial::run("export-cut-off", LIMIT, |trial| {
        let fleet = Fleet::on_loopback(trial, one_node(false))?;
        let client = BlockingClient::of(fleet.node(0))?;
        client.push("urn:a", client.upload(sample(1, 100))?)?;
        let dir = trial.dir().join("archive");
        let archive = dir.display().to_string();
        // With this in its way, no export comes to its end.
        fs::create_dir_all(dir.join("refs.part"))?;
        for _ in 0..2 {
            ensure!(weir(&fleet, &["ref", "export", &archive, "urn:*"]).is_err());
            let list = dir.join("refs.jsonl");
            ensure!(list.exists(), "no refs are listed");
            fs::write(&list, fs::read_to_string(&list)? + "{\"kind")?;
            let said = import(&fleet, &archive)?;
            ensure!(said.contains("1 of 1 refs are set"), "{said}");
        }
        Ok(())
    });
}
