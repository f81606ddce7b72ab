//! The end of an upgrade, in a data directory of the last release.
//!
//! Protects: the cluster finalizes by itself a week after the upgrade, but not earlier, and not while
//! a node holds it.

use std::{fs, time::Duration};

use anyhow::{Result, ensure};
use serde_json::Value;
use weir_chaos_tests::{
    Trial,
    harness::{
        archives::unpack,
        fleet::{Fleet, Options},
        program,
        support::{ensure_contains, run_weir},
    },
};

const TIMEOUT: Duration = Duration::from_secs(300);
const DAY: u64 = 86_400;

#[test]
fn an_upgrade_is_finalized_after_a_week_unless_a_node_holds_it() {
    Trial::run("finalization", TIMEOUT, |trial| {
        let mut fleet = Fleet::on_loopback(
            trial,
            Options {
                nodes: 0,
                ..Options::plain()
            },
        )?;
        fleet.make()?;
        let archive = program::workspace().join("chaos-tests/data-directories/1.4.0.tar.gz");
        unpack(trial, &archive, &fleet.node(0).data())?;
        fleet.start_all(&[0])?;
        let first_date = fleet.status(0)?["finalizes_at"].clone();

        restart_days_later(&mut fleet, 6)?;
        let status = fleet.status(0)?;
        let date = status["finalizes_at"].as_str();
        ensure!(
            status["cluster_version"] == 15 && date.is_some() && date < first_date.as_str(),
            "{status}"
        );
        ensure_contains(
            &run_weir(&fleet, 0, &["status"])?,
            "the upgrade is finalized at 2",
        )?;

        let file = fleet.node(0).config();
        let config = fs::read_to_string(&file)?;
        fs::write(&file, format!("{config}\n[upgrade]\nhold = true\n"))?;
        restart_days_later(&mut fleet, 2)?;
        let has_checked =
            |task: &Value| task["name"] == "upgrade" && task["runs"].as_u64() >= Some(2);
        fleet.wait_status(0, "two checks of the upgrade", |status| {
            status["tasks"]
                .as_array()
                .is_some_and(|tasks| tasks.iter().any(has_checked))
        })?;
        ensure_contains(&run_weir(&fleet, 0, &["status"])?, "held by upgrade.hold")?;

        fs::write(&file, config)?;
        restart_days_later(&mut fleet, 0)?;
        fleet.wait_status(0, "the finalization", |status| {
            status["cluster_version"] == 16
        })?;
        Ok(())
    });
}

/// Restarts the node as if its upgrade had been this many days earlier.
fn restart_days_later(fleet: &mut Fleet, days: u64) -> Result<()> {
    fleet.kill(0);
    let file = fleet.node(0).data().join("boot.json");
    let mut boots: Value = serde_json::from_slice(&fs::read(&file)?)?;
    let since = &mut boots["release"][1];
    *since = since.as_u64().map(|at| at - days * DAY).into();
    fs::write(file, boots.to_string())?;
    fleet.start_all(&[0])
}
