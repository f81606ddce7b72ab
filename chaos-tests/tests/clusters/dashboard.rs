//! The dashboard in a real browser, and the commands that look at a cluster.
//!
//! Protects: one node shows what clients did through all of them, and says which node is in
//! trouble; a bug report has no secret. Screenshots are left in `target/dashboard`.

use std::{fs, process::Command, thread, time::Duration};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weir_chaos_tests::{
    Trial,
    client::BlockingClient,
    fleet::{Fleet, Options},
    load::content::Digest,
    process::run,
    program, pypi, tools,
    wait::until,
};
use weir_proto::reapi::ActionResult;

use crate::support::sample;

/// Bounds for a hang.
const LIMIT: Duration = Duration::from_secs(900);
const STEP_LIMIT: Duration = Duration::from_secs(240);

const PLAYWRIGHT: &[&str] = &["playwright==1.66.1"];
const ARTIFACT: &str = "urn:fdc:buildstream.build:2020:artifact:os/base-gcc/0123";

/// Words of a command for the first node.
fn at_first<'a>(fleet: &'a Fleet, words: &[&'a str]) -> Vec<&'a str> {
    [words, &["--node", &fleet.node(0).admin]].concat()
}

fn weir(fleet: &Fleet, words: &[&str]) -> Result<String> {
    fleet.weir(0, &at_first(fleet, words), STEP_LIMIT)
}

#[test]
fn an_operator_clicks_through_the_dashboard() {
    Trial::run("dashboard", LIMIT, |trial| {
        let chromium = tools::require("chromium", "chromium")?;
        let python = pypi::programs(trial, "playwright", PLAYWRIGHT, |python| {
            Ok(python.install(PLAYWRIGHT, |_| {})?)
        })?;
        let action = Digest::of(b"an action");
        let browse = |fleet: &Fleet, scene: &str| {
            let mut script = Command::new(python.join("python3"));
            script.arg(program::workspace().join("chaos-tests/tests/clusters/dashboard.py"));
            script.arg(&chromium).arg(&fleet.node(0).admin);
            script
                .arg(program::target_dir()?.join("dashboard"))
                .args([scene, &action.hex()]);
            run(
                trial,
                "the browser",
                script,
                &trial.dir().join("browser.log"),
                STEP_LIMIT,
            )
            .map(drop)
        };

        let mut fleet = Fleet::on_loopback(trial, Options::plain())?;
        fleet.wait_settled()?;
        let client = BlockingClient::of(fleet.node(1))?;
        for (seed, uri) in (1..).zip([ARTIFACT, "urn:gone", "urn:<b>bold</b>"]) {
            client.push(uri, client.upload(sample(seed, 100 << 10))?)?;
            client.fetch(uri)?;
        }
        ensure!(
            client
                .fetch("urn:never")
                .is_err_and(|refusal| refusal.is_absence())
        );
        client.store_result(action, ActionResult::default())?;
        weir(&fleet, &["ref", "pin", ARTIFACT, "--note", "release 4.2"])?;
        weir(&fleet, &["ref", "rm", "urn:gone"])?;
        fleet.set_retention("[[rule]]\nname = 'releases'\nkeep = 'forever'\n")?;
        browse(&fleet, "healthy")?;
        ensure!(weir(&fleet, &["status"])?.contains("hit rate 1h 75 %"));

        fleet.stop(0)?;
        fleet.start_all(&[0])?;
        fleet.wait_settled()?;
        fleet.kill(2);
        browse(&fleet, "degraded")
    });
}

#[test]
fn commands_show_requests_and_health_and_report_without_secrets() {
    Trial::run("looking", LIMIT, |trial| {
        // With this capacity in it, the configuration file is valid by itself.
        let mut options = Options::plain();
        options.volume.bytes = 100 << 30;
        let mut fleet = Fleet::on_loopback(trial, options)?;
        let words = at_first(
            &fleet,
            &["tail", "--all", "--method", "Fetch", "-n", "1", "--json"],
        );
        let tail = fleet.begin_weir(0, &words)?;
        let tail = thread::spawn(|| tail.end(STEP_LIMIT));
        let client = BlockingClient::of(fleet.node(2))?;
        until("a request to be shown", STEP_LIMIT, || {
            client.upload(sample(1, 10))?;
            ensure!(client.fetch("urn:never").is_err());
            Ok(tail.is_finished().then_some(()))
        })?;
        let (_, shown) = tail.join().expect("it does not panic")?;
        let shown: Value = serde_json::from_str(&shown).context(shown)?;
        ensure!(
            shown["node"] == "n3" && shown["method"] == "Fetch/FetchBlob",
            "{shown}"
        );
        ensure!(shown["instance"] == "", "{shown}");

        let token = weir(&fleet, &["access", "token", "ci"])?;
        let hash = Digest::of(token.lines().last().unwrap_or_default().as_bytes()).hex();
        ensure!(weir(&fleet, &["access"])?.contains(&hash));
        for (killed, code) in [(None, 0), (Some(2), 3), (Some(1), 4)] {
            fleet.kill_all(killed.as_slice())?;
            until(format!("exit code {code}"), STEP_LIMIT, || {
                let check = fleet.begin_weir(0, &at_first(&fleet, &["status", "--check"]))?;
                Ok((check.end(STEP_LIMIT)?.0.code() == Some(code)).then_some(()))
            })?;
        }

        // Without a majority, as when it is needed most.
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
            "unavailable",
            "weir_epoch",
            "name = \"ci\"",
            "[listen]",
            "serving",
        ] {
            ensure!(report.contains(part), "no {part} in {report}");
        }
        ensure!(!report.contains(&hash));

        let pages = trial.dir().join("man");
        fleet.weir(0, &["man", &pages.to_string_lossy()], STEP_LIMIT)?;
        ensure!(fs::read_to_string(pages.join("weir-node-drain.1"))?.contains("cancel"));
        for shell in ["bash", "zsh", "fish"] {
            ensure!(
                fleet
                    .weir(0, &["completions", shell], STEP_LIMIT)?
                    .contains("slower")
            );
        }
        Ok(())
    });
}
