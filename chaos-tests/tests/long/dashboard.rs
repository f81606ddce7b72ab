//! The dashboard in a real browser.
//!
//! Protects: one node shows the activity of clients on all nodes, and shows which node is
//! unhealthy. Screenshots are saved in `target/dashboard`.

use std::time::Duration;

use anyhow::ensure;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        support::{run_weir, sample},
    },
    workloads::{client::BlockingClient, load::content::Digest},
};
use weir_proto::reapi::ActionResult;

use crate::chromium::Chromium;

const TIMEOUT: Duration = Duration::from_secs(900);

const ARTIFACT: &str = "urn:fdc:buildstream.build:2020:artifact:os/base-gcc/0123";

#[test]
fn an_operator_clicks_through_the_dashboard() {
    Trial::run("dashboard", TIMEOUT, |trial| {
        let chromium = Chromium::install(trial)?;
        let action = Digest::of(b"an action");
        let browse = |fleet: &Fleet, scene: &str| {
            chromium.run("dashboard", &[&fleet.node(0).admin, scene, &action.hex()])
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
                .is_err_and(|rejection| rejection.is_absence())
        );
        client.store_result(action, ActionResult::default())?;
        run_weir(
            &fleet,
            0,
            &["ref", "pin", ARTIFACT, "--note", "release 4.2"],
        )?;
        run_weir(&fleet, 0, &["ref", "rm", "urn:gone"])?;
        fleet.set_retention("[[rule]]\nname = 'releases'\nkeep = 'forever'\n")?;
        browse(&fleet, "healthy")?;
        ensure!(run_weir(&fleet, 0, &["status"])?.contains("hit rate 1h 75 %"));

        fleet.stop(0)?;
        fleet.start_all(&[0])?;
        fleet.wait_settled()?;
        fleet.kill(2);
        browse(&fleet, "degraded")
    });
}
