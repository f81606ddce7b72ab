//! The command line as people and scripts use it.
//!
//! Protects: no token is sent in plain text unexpectedly; every command takes the same credentials;
//! `weir doctor` and `weir check-config` name what is wrong; reports have `--json`.

mod check_config;
mod credentials;
mod doctor;
mod public_name;

use std::{
    fs::{self, File},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::Fleet,
        process::wait_or_kill,
        program,
        support::{one_node, run_weir},
    },
};

/// Timeouts that only a hang reaches.
const TIMEOUT: Duration = Duration::from_secs(300);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// The exit code and output of a command.
#[derive(Debug)]
struct CommandOutput {
    code: Option<i32>,
    out: String,
    err: String,
}

impl CommandOutput {
    fn json(&self) -> Result<Value> {
        serde_json::from_str(&self.out).with_context(|| format!("{self:?}"))
    }

    /// Fails unless the command exited with `code` and printed `text` to stdout or stderr.
    fn ensure_exit(&self, code: i32, text: &str) -> Result<()> {
        let ensure_contains = self.out.contains(text) || self.err.contains(text);
        ensure!(
            self.code == Some(code) && ensure_contains,
            "expected {code} and {text:?}: {self:?}"
        );
        Ok(())
    }
}

/// Runs `weir` with the words of a line, in the trial's directory. Leading `NAME=value` words are
/// the only environment variables. A word cannot contain spaces.
fn weir(trial: &Trial, line: &str) -> Result<CommandOutput> {
    run_line(trial, Command::new(program::weir(trial)?), line)
}

/// Like [`weir`], but runs any command.
fn run_line(trial: &Trial, mut command: Command, line: &str) -> Result<CommandOutput> {
    command.env_clear().current_dir(trial.dir());
    let mut words = line.split_whitespace().peekable();
    while let Some(assignment) = words.next_if(|word| word.contains('=')) {
        command.envs(assignment.split_once('='));
    }
    let [out, err] = ["out", "err"].map(|name| trial.dir().join(name));
    command.args(words).stdout(File::create(&out)?);
    let child = command.stderr(File::create(&err)?).spawn()?;
    Ok(CommandOutput {
        code: wait_or_kill(child, COMMAND_TIMEOUT)?.code(),
        out: fs::read_to_string(out)?,
        err: fs::read_to_string(err)?,
    })
}

/// Starts a node with TLS from which everybody pulls, and to which CI pushes with `ci.token` or
/// with `ci.crt` and `ci.key`. These files and `ca.pem` are in the trial's directory.
fn secured_node(trial: &Trial, settings: &[&str]) -> Result<Fleet> {
    let mut options = one_node(true);
    let settings = settings.iter().map(|setting| (*setting).to_owned());
    options.settings.extend(settings);
    let fleet = Fleet::on_loopback(trial, options)?;
    fleet.certs(&["client", "ci"])?;
    for file in ["ca.pem", "ci.crt", "ci.key"] {
        fs::copy(fleet.certificate(file), trial.dir().join(file))?;
    }
    let node = format!("WEIR_NODE={}", fleet.node(0).admin);
    let token = weir(trial, &format!("{node} client-token create ci"))?.out;
    fs::write(trial.dir().join("ci.token"), token)?;
    let printed = weir(trial, &format!("{node} access"))?.out;
    let tokens = printed.split("[[rule]]").next().unwrap_or_default();
    let rules = "[[rule]]\nwho = 'anyone'\ninstance = 'closed'\nmay = 'nothing'\n\
                 [[rule]]\nwho = ['token:ci', 'certificate:ci']\nmay = 'push'\n\
                 [[rule]]\nwho = 'anyone'\nmay = 'pull'\n\
                 [[instance]]\nname = 'closed'\ncas = 'isolated'\n";
    let file = trial.dir().join("access.toml");
    fs::write(&file, format!("{tokens}\n{rules}"))?;
    run_weir(&fleet, 0, &["access", "set", &file.to_string_lossy()])?;
    Ok(fleet)
}

#[test]
fn changes_and_explanations_are_reported_as_json() {
    Trial::run("json-reports", TIMEOUT, |trial| {
        let fleet = Fleet::on_loopback(trial, one_node(false))?;
        let node = fleet.node(0);
        let action = "ab".repeat(32);
        let blob =
            "import/cas/objects/ca/978112ca1bbdcafac231b39a23dc4da786eff8147c4e72b9807785afee48bb";
        let blob = trial.dir().join(blob);
        fs::create_dir_all(blob.parent().context("the path has no parent directory")?)?;
        fs::write(blob, "a")?;
        for (command, field, expected) in [
            ("settings set lease=6 hours".into(), "message", "-> 6h"),
            ("node set n1 --weight 2".into(), "message", "n1"),
            ("finalize".into(), "message", "version"),
            (format!("ac explain {action}"), "found", "false"),
            (format!("ac remove {action}"), "message", "removed"),
            (format!("whoami {}", node.client), "identity", "anonymous"),
            (format!("import import {}", node.client), "uploaded", "1"),
        ] {
            let output = weir(trial, &format!("WEIR_NODE={} {command} --json", node.admin))?;
            let value = output.json()?[field].to_string();
            ensure!(value.contains(expected), "{command}: {output:?}");
        }
        Ok(())
    });
}
