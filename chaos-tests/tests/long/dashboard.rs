//! The dashboard in a real browser.
//!
//! Protects: one node shows what clients did through all of them, and says which node is in
//! trouble. Screenshots are left in `target/dashboard`.

use std::{process::Command, time::Duration};

use anyhow::ensure;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        process::run,
        program, pypi,
        support::{ask, sample},
        tools,
    },
    workloads::{client::BlockingClient, load::content::Digest},
};
use weir_proto::reapi::ActionResult;

/// Bounds for a hang.
const LIMIT: Duration = Duration::from_secs(900);
const STEP_LIMIT: Duration = Duration::from_secs(240);

const PLAYWRIGHT: &[&str] = &["playwright==1.66.1"];
const ARTIFACT: &str = "urn:fdc:buildstream.build:2020:artifact:os/base-gcc/0123";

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
            script.arg(program::workspace().join("chaos-tests/tests/long/dashboard.py"));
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
        ask(
            &fleet,
            0,
            &["ref", "pin", ARTIFACT, "--note", "release 4.2"],
        )?;
        ask(&fleet, 0, &["ref", "rm", "urn:gone"])?;
        fleet.set_retention("[[rule]]\nname = 'releases'\nkeep = 'forever'\n")?;
        browse(&fleet, "healthy")?;
        ensure!(ask(&fleet, 0, &["status"])?.contains("hit rate 1h 75 %"));

        fleet.stop(0)?;
        fleet.start_all(&[0])?;
        fleet.wait_settled()?;
        fleet.kill(2);
        browse(&fleet, "degraded")
    });
}
