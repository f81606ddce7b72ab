//! The sample certbot hook and systemd unit in `deploy/`.

use std::{fs, os::unix::fs::PermissionsExt, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::{process, program, tools::require},
};

const TIMEOUT: Duration = Duration::from_secs(300);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// The maximum exposure score, out of 10, that `systemd-analyze security` may report.
const MAX_EXPOSURE: f32 = 2.0;

fn read(file: &str) -> Result<String> {
    let path = program::workspace().join("deploy").join(file);
    fs::read_to_string(&path).with_context(|| path.display().to_string())
}

/// On every renewal, the hook copies the certificate and key into one file that only its owner can
/// read.
#[test]
fn the_certbot_hook_installs_the_certificate_and_key() {
    Trial::run("samples-certbot", TIMEOUT, |trial| {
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
            process::run(trial, "the hook", command, &dir.join("log"), STEP_TIMEOUT)?;
            ensure!(fs::read_to_string(&copy)? == format!("chain {number}\nkey {number}\n"));
            ensure!(fs::metadata(&copy)?.permissions().mode() & 0o777 == 0o600);
        }
        Ok(())
    });
}

#[test]
fn the_systemd_unit_has_a_low_exposure_score() {
    Trial::run("samples-systemd", TIMEOUT, |trial| {
        let analyze = require("systemd-analyze", "systemd")?;
        let unit = program::workspace().join("deploy/systemd/weir.service");
        let mut command = Command::new(analyze);
        command
            .args(["security", "--offline=true", "--no-pager"])
            .arg(unit);
        let log = trial.dir().join("log");
        let output = process::run(trial, "systemd-analyze", command, &log, STEP_TIMEOUT)?;
        let exposure = output
            .split("weir.service: ")
            .nth(1)
            .and_then(|rest| rest.split_whitespace().next()?.parse::<f32>().ok())
            .with_context(|| output.clone())?;
        ensure!(exposure <= MAX_EXPOSURE, "{output}");
        Ok(())
    });
}
