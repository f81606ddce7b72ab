//! Sample files in `deploy/` for what runs around a node: the certbot hook and the systemd unit.

use std::{fs, os::unix::fs::PermissionsExt, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::{process, program, tools::require},
};

/// A bound for a hang.
const LIMIT: Duration = Duration::from_secs(300);
const STEP_LIMIT: Duration = Duration::from_secs(60);

/// The greatest exposure that `systemd-analyze security` may find, of 10.
const EXPOSURE: f32 = 2.0;

fn read(file: &str) -> Result<String> {
    let path = program::workspace().join("deploy").join(file);
    fs::read_to_string(&path).with_context(|| path.display().to_string())
}

/// It copies certificate and key into one file, for one user alone, each time.
#[test]
fn the_hook_of_certbot_gives_weir_its_certificate() {
    Trial::run("samples-certbot", LIMIT, |trial| {
        let dir = trial.dir();
        let copy = dir.join("cache.pem");
        let user = rustix::process::geteuid().as_raw().to_string();
        let hook = read("certbot/deploy-hook")?
            .replace("/etc/weir/cache.pem", &copy.display().to_string())
            .replace("user=weir", &format!("user={user}"));
        for number in 1..=2 {
            fs::write(dir.join("fullchain.pem"), format!("chain {number}\n"))?;
            fs::write(dir.join("privkey.pem"), format!("key {number}\n"))?;
            let mut command = Command::new("sh");
            command.args(["-c", &hook]).env("RENEWED_LINEAGE", dir);
            process::run(trial, "the hook", command, &dir.join("log"), STEP_LIMIT)?;
            ensure!(fs::read_to_string(&copy)? == format!("chain {number}\nkey {number}\n"));
            ensure!(fs::metadata(&copy)?.permissions().mode() & 0o777 == 0o600);
        }
        Ok(())
    });
}

#[test]
fn the_service_of_systemd_has_few_rights() {
    Trial::run("samples-systemd", LIMIT, |trial| {
        let analyze = require("systemd-analyze", "systemd")?;
        let unit = program::workspace().join("deploy/systemd/weir.service");
        let mut command = Command::new(analyze);
        command
            .args(["security", "--offline=true", "--no-pager"])
            .arg(unit);
        let log = trial.dir().join("log");
        let said = process::run(trial, "systemd-analyze", command, &log, STEP_LIMIT)?;
        let exposure = said
            .split("weir.service: ")
            .nth(1)
            .and_then(|rest| rest.split_whitespace().next()?.parse::<f32>().ok())
            .with_context(|| said.clone())?;
        ensure!(exposure <= EXPOSURE, "{said}");
        Ok(())
    });
}
