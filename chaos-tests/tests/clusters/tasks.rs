//! Protects: `weir status` lists a node's background tasks, and shows the error of one that fails
//! until it works again.

use std::{fs, time::Duration};

use anyhow::{Result, ensure};
use serde_json::Value;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::Fleet,
        support::{one_node, run_weir},
        wait::until,
    },
};

/// Only a test that hangs reaches these timeouts.
const TIMEOUT: Duration = Duration::from_secs(300);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

fn wait_for_task(fleet: &Fleet, name: &str, holds: impl Fn(&Value) -> bool) -> Result<Value> {
    until(name, STEP_TIMEOUT, || {
        let status = fleet.status(0)?;
        let mut tasks = status["tasks"].as_array().into_iter().flatten();
        Ok(tasks
            .find(|task| task["name"] == name && holds(task))
            .cloned())
    })
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn status_lists_tasks_with_their_last_run_and_error() {
        Trial::run("tasks", TIMEOUT, |trial| {
            let fleet = Fleet::on_loopback(trial, one_node(true))?;
            let file = fleet.certificate("localhost.pem");
            let pem = fs::read(&file)?;
            for name in ["repair", "member-reports", "membership"] {
                wait_for_task(&fleet, name, |task| task["last_run_ms"].is_u64())?;
            }

            fs::write(&file, "damaged")?;
            let failed = wait_for_task(&fleet, "tls-reload", |task| task["failing"] == true)?;
            ensure!(failed["failures"] == 1, "{failed}");
            let table = run_weir(&fleet, 0, &["status", "--tasks"])?;
            let row = table.lines().find(|row| row.starts_with("tls-reload"));
            ensure!(
                row.is_some_and(|row| row.contains("localhost.pem")),
                "{table}"
            );

            fs::write(&file, &pem)?;
            let fixed = wait_for_task(&fleet, "tls-reload", |task| task["failing"] == false)?;
            ensure!(fixed["last_error"] == failed["last_error"], "{fixed}");
            Ok(())
        });
    }
}
