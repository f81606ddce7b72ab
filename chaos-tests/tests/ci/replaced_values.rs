//! Protects: in a full store, the old value of a retained ref is evicted after newer garbage, but
//! can be evicted. A value that a revert has restored is retained again.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::Fleet,
        support::{one_node, run_weir, sample, write_file, write_rules_with_token},
        wait::until,
    },
    workloads::{
        client::{BlockingClient, displace},
        synthetic_artifact::Element,
    },
};

const TIMEOUT: Duration = Duration::from_secs(400);
const STEP_TIMEOUT: Duration = Duration::from_secs(90);

#[test]
fn a_replaced_value_is_evicted_last_and_a_restored_one_never() {
    Trial::run("replaced-values", TIMEOUT, |trial| {
        let mut options = one_node(false);
        options
            .settings
            .extend(["store.capacity=48MiB", "store.segment_bytes=1MiB"].map(String::from));
        (options.cluster, options.may_fill) = (vec!["lease=5s".into()], true);
        let fleet = Fleet::on_loopback(trial, options)?;
        let client = BlockingClient::of(fleet.node(0))?;
        let url = &fleet.node(0).client;
        run_weir(
            &fleet,
            0,
            &["access", "set", &write_rules_with_token(trial, "bad")?],
        )?;
        run_retention_pass(&fleet, 0)?;
        let build = |element, seed| Element::named(element).success([sample(seed, 2 << 20)]);
        let poisoned = build("poisoned", 1);
        let rebuilt = build("rebuilt", 2);
        poisoned.push(&client)?;
        rebuilt.push(&client)?;
        wait_for_renewal(&fleet)?;
        displace(url, 1, 28)?;

        wait_for_renewal(&fleet)?;
        build("poisoned", 3).offer(&client, Some("bad"))?;
        build("rebuilt", 4).push(&client)?;
        wait_for_renewal(&fleet)?;
        // The mark of a push lasts for two passes.
        (1..=2).try_for_each(|number| run_retention_pass(&fleet, number))?;
        displace(url, 2, 20)?;
        rebuilt
            .read(&client)
            .context("the old value was evicted before newer garbage")?;

        run_weir(
            &fleet,
            0,
            &["revert", "--by", "token:bad", "--since", "1h", "--yes"],
        )?;
        displace(url, 3, 120)?;
        ensure!(
            rebuilt.missing_files(&client)? == 1,
            "the old value was not evicted"
        );
        poisoned.pull(&client)
    });
}

/// Sets a rule that retains everything, under a new name, and waits for the pass that follows.
fn run_retention_pass(fleet: &Fleet, number: u32) -> Result<()> {
    let rules = format!("[[rule]]\nname = 'all-{number}'\nkeep = 'forever'\n");
    run_weir(
        fleet,
        0,
        &[
            "retention",
            "set",
            &write_file(fleet.trial(), "retention.toml", &rules)?,
        ],
    )?;
    until("the retention pass", STEP_TIMEOUT, || {
        Ok((fleet.status(0)?["retention_pass_pending"] == false).then_some(()))
    })
}

/// Waits for a whole run of the task that renews old values. The run also advances the store's
/// clock.
fn wait_for_renewal(fleet: &Fleet) -> Result<()> {
    let runs = || {
        let status = fleet.status(0)?;
        let mut tasks = status["tasks"].as_array().into_iter().flatten();
        let task = tasks.find(|task| task["name"] == "replaced-refs");
        task.and_then(|task| task["runs"].as_u64())
            .context("the task is not listed")
    };
    let before = runs()?;
    until("the renewal", STEP_TIMEOUT, || {
        Ok((runs()? >= before + 2).then_some(()))
    })
}
