//! `weir tail`, `status --check`, `support`, `man` and `completions`.
//!
//! Protects: one node shows the requests of all nodes, and a bug report contains no secret.

use std::{fs, process::Command, thread, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        support::sample,
        wait::until,
    },
    workloads::{client::BlockingClient, load::content::Digest},
};

/// Timeouts that only a hang reaches.
const TIMEOUT: Duration = Duration::from_secs(900);
const STEP_TIMEOUT: Duration = Duration::from_secs(240);

/// Returns the arguments of a command, with the first node as its target.
fn with_first_node<'a>(fleet: &'a Fleet, words: &[&'a str]) -> Vec<&'a str> {
    [words, &["--node", &fleet.node(0).admin]].concat()
}

fn weir(fleet: &Fleet, words: &[&str]) -> Result<String> {
    fleet.weir(0, &with_first_node(fleet, words), STEP_TIMEOUT)
}

#[test]
fn commands_show_requests_and_health_and_report_without_secrets() {
    Trial::run("looking", TIMEOUT, |trial| {
        // This capacity makes the configuration file valid by itself.
        let mut options = Options::plain();
        options.volume.bytes = 100 << 30;
        let mut fleet = Fleet::on_loopback(trial, options)?;
        let words = with_first_node(
            &fleet,
            &["tail", "--all", "--method", "Fetch", "-n", "1", "--json"],
        );
        let tail = fleet.spawn_weir(0, &words)?;
        let tail = thread::spawn(|| tail.end(STEP_TIMEOUT));
        let client = BlockingClient::of(fleet.node(2))?;
        until("a request to be shown", STEP_TIMEOUT, || {
            client.upload(sample(1, 10))?;
            // The probe comes before the fetch, and `weir tail` must hide it.
            ensure!(client.probe().is_err());
            ensure!(client.fetch("urn:never").is_err());
            Ok(tail.is_finished().then_some(()))
        })?;
        let (_, shown) = tail.join().expect("the thread panicked")?;
        let shown: Value = serde_json::from_str(&shown).context(shown)?;
        ensure!(
            shown["node"] == "n3" && shown["method"] == "Fetch/FetchBlob",
            "{shown}"
        );
        ensure!(shown["instance"] == "", "{shown}");
        ensure!(shown["name"] == "urn:never" && shown["outcome"] == "absent");

        let token = weir(&fleet, &["client-token", "create", "ci"])?;
        let hash = Digest::of(token.lines().last().unwrap_or_default().as_bytes()).hex();
        let backup = trial.dir().join("backup.json");
        weir(&fleet, &["backup", &backup.to_string_lossy()])?;
        ensure!(fs::read_to_string(backup)?.contains(&hash));
        for (killed, code) in [(None, 0), (Some(2), 3), (Some(1), 4)] {
            fleet.kill_all(killed.as_slice())?;
            until(format!("exit code {code}"), STEP_TIMEOUT, || {
                let check =
                    fleet.spawn_weir(0, &with_first_node(&fleet, &["status", "--check"]))?;
                Ok((check.end(STEP_TIMEOUT)?.0.code() == Some(code)).then_some(()))
            })?;
        }

        // The report is created without a majority, which is when it is needed most.
        let paths = [
            fleet.node(0).config(),
            fleet.node(0).log(),
            trial.dir().join("report.tar.gz"),
        ];
        let [config, log, archive] = paths.map(|path| path.display().to_string());
        weir(
            &fleet,
            &["support", "-c", &config, "--log", &log, "-o", &archive],
        )?;
        let report = String::from_utf8(
            Command::new("tar")
                .args(["xzOf", &archive])
                .output()?
                .stdout,
        )?;
        for part in [
            "weir  read-only",
            "weir_epoch",
            "name = \"ci\"",
            "[listen]",
            "serving",
        ] {
            ensure!(report.contains(part), "no {part} in {report}");
        }
        ensure!(!report.contains(&hash));

        let pages = trial.dir().join("man");
        fleet.weir(0, &["man", &pages.to_string_lossy()], STEP_TIMEOUT)?;
        ensure!(fs::read_to_string(pages.join("weir-node-drain.1"))?.contains("cancel"));
        for shell in ["bash", "zsh", "fish"] {
            ensure!(
                fleet
                    .weir(0, &["completions", shell], STEP_TIMEOUT)?
                    .contains("slower")
            );
        }
        Ok(())
    });
}
