//! Protects: with `build_reserve`, neither rules nor pins take the space that builds need, and
//! nothing that they already protect is lost. A ref pushed at the limit is retained once there is
//! space.

use std::time::Duration;

use anyhow::ensure;
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::{Fleet, Options},
        support::{documents, ensure_contains, run_weir, sample, weir_fails},
        wait::eventually,
    },
    workloads::{
        client::{BlockingClient, displace},
        synthetic_artifact::Element,
    },
};

/// Timeouts that only a hang reaches.
const TIMEOUT: Duration = Duration::from_secs(600);
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn pushes_and_pins_beyond_the_limit_leave_space_for_uploads() {
        Trial::run("build-reserve", TIMEOUT, |trial| {
            let options = Options {
                settings: ["store.capacity=20MiB", "store.segment_bytes=512KiB"]
                    .map(String::from)
                    .into(),
                may_fill: true,
                ..Options::plain()
            };
            let mut fleet = Fleet::on_loopback(trial, options)?;
            fleet.set("build_reserve=60%")?;
            fleet.set("lease=5s")?;
            fleet.set_retention("[[rule]]\nname = 'all'\nkeep = '30d'\n")?;
            let client = BlockingClient::of(fleet.node(0))?;
            // All versions share a weak key.
            let version = |number| {
                Element::named("os")
                    .in_version(number)
                    .success([sample(number, 800_000)])
            };
            let mut statuses = String::new();
            for number in 0..14 {
                version(number).push(&client)?;
                version(number).pull(&client)?;
                if number == 0 {
                    run_weir(&fleet, 0, &["ref", "pin", &version(0).uri])?;
                }
                statuses += &run_weir(&fleet, 0, &["status"])?;
            }
            let [warned, degraded] =
                ["% of the", "cached but not retained"].map(|text| statuses.find(text));
            ensure!(warned.is_some() && warned < degraded, "{statuses}");
            let mut rows = documents(&fleet, &["ref", "list"])?;
            rows.retain(|row| row["over_limit"] == false);
            let retained = rows.len() as u64;
            ensure!(
                (7..12).contains(&retained) && rows.iter().all(|row| row["weak"] == false),
                "{rows:?}"
            );

            trial.step("only new pins are rejected, also after a crash");
            fleet.kill(1);
            fleet.start_all(&[1])?;
            fleet.wait_members()?;
            weir_fails(
                &fleet,
                1,
                &["ref", "pin", &version(13).uri],
                "build_reserve",
            )?;
            run_weir(
                &fleet,
                1,
                &["ref", "pin", &version(0).uri, "--name", "again"],
            )?;
            version(1).push(&client)?;
            version(0).push(&client)?;
            // The node logs in order, so the warning for this push follows any for the two above.
            let last = Element::named("last").success([sample(20, 100)]);
            last.push(&client)?;
            let warnings = eventually("a warning", STEP_TIMEOUT, || {
                let log = std::fs::read_to_string(fleet.node(0).log())?;
                let warnings: String = log
                    .lines()
                    .filter(|line| line.contains("not retained"))
                    .collect();
                ensure!(warnings.contains(&last.uri), "{warnings}");
                Ok(warnings)
            })?;
            ensure!(
                (0..2).all(|number| !warnings.contains(&version(number).uri)),
                "{warnings}"
            );

            trial.step("more space admits a few more pins, and not the whole selection");
            fleet.set("build_reserve=50%")?;
            eventually("a pin", STEP_TIMEOUT, || {
                run_weir(&fleet, 0, &["ref", "pin", &version(13).uri])
            })?;
            weir_fails(&fleet, 0, &["ref", "pin", "*"], "build_reserve")?;

            displace(&fleet.node(0).client, 1, 20)?;
            (0..retained)
                .chain([13])
                .try_for_each(|retained| version(retained).pull(&client))?;

            trial.step("a push at the limit is retained once there is space");
            fleet.set("build_reserve=60%")?;
            eventually("the limit", STEP_TIMEOUT, || {
                ensure_contains(
                    &run_weir(&fleet, 0, &["status"])?,
                    "cached but not retained",
                )
            })?;
            let release = Element::named("release").success([sample(22, 100)]);
            let rules = format!(
                "[[rule]]\nname = 'releases'\nuri = '{}'\nkeep = 'forever'\n\
                 [[rule]]\nname = 'all'\nkeep = '30d'\n",
                release.uri
            );
            fleet.set_retention(&rules)?;
            let failure = release
                .push(&client)
                .err()
                .map(|error| format!("{error:#}"));
            ensure_contains(&failure.unwrap_or_default(), "build_reserve")?;
            let late = Element::named("late").success([sample(21, 100_000)]);
            late.push(&client)?;
            let is_flagged = || {
                let rows = documents(&fleet, &["ref", "list", &late.uri])?;
                anyhow::Ok(rows[0]["over_limit"] == true)
            };
            ensure!(is_flagged()?);
            eventually("the status of a follower to name it", STEP_TIMEOUT, || {
                ensure_contains(
                    &run_weir(&fleet, 2, &["status"])?,
                    "pushed beyond the limit",
                )
            })?;
            fleet.set("build_reserve=off")?;
            eventually("the ref to be retained", STEP_TIMEOUT, || {
                ensure!(!is_flagged()?);
                Ok(())
            })?;
            displace(&fleet.node(0).client, 2, 20)?;
            late.pull(&client)
        });
    }
}
