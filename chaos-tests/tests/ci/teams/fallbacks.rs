//! Protects: an instance with a fallback serves at least what its fallback serves, and a revert
//! applies to every instance.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use weir_chaos_tests::{
    Trial,
    harness::{
        fleet::Fleet,
        support::{documents, ensure_contains, one_node, run_weir, sample, set_rules, weir_fails},
    },
    workloads::{
        client::BlockingClient,
        load::content::Digest,
        synthetic_artifact::{Element, SyntheticArtifact},
    },
};

use super::TIMEOUT;

const FAULTY: &str = "faulty";
const REVERT: [&str; 6] = ["revert", "--by", "token:faulty", "--since", "1h", "--yes"];

/// Starts a node, and returns it with clients of main, a merge request and the isolated releases.
fn start(trial: &Trial) -> Result<(Fleet, [BlockingClient; 3])> {
    let fleet = Fleet::on_loopback(trial, one_node(false))?;
    let hash = Digest::of(FAULTY.as_bytes()).hex();
    let rules = format!(
        "instance = [{{ name = 'os/mr', fallback = 'os' }}, {{ name = 'release', cas = 'isolated' }}]
         token = [{{ name = '{FAULTY}', sha256 = '{hash}' }}]
         rule = [{{ who = 'anyone', may = 'push' }}]"
    );
    set_rules(&fleet, &rules)?;
    let client = |instance| BlockingClient::of_instance(fleet.node(0), instance);
    let clients = [client("os")?, client("os/mr/7")?, client("release")?];
    Ok((fleet, clients))
}

/// Returns a successful build of a version of the element `app`. All versions share a weak key.
fn build(version: u64, runner: u64) -> SyntheticArtifact {
    app(version).success([sample(version << 8 | runner, 100)])
}

fn app(version: u64) -> Element {
    Element::named("app").in_version(version)
}

fn ensure_weak(client: &BlockingClient, expected: &SyntheticArtifact, case: &str) -> Result<()> {
    let served = client.fetch(&app(0).weak_uri())?;
    ensure!(
        served == expected.digest(),
        "{case}: the weak key is {served}"
    );
    Ok(())
}

/// Returns the instances of the refs that `weir ref list` selects.
fn instances(fleet: &Fleet, selection: &[&str]) -> Result<Value> {
    let refs = documents(fleet, &[&["ref", "list"], selection].concat())?;
    Ok(refs.iter().map(|row| row["instance"].clone()).collect())
}

#[test]
fn a_merge_request_never_gets_less_than_main_has() {
    Trial::run("fallback-order", TIMEOUT, |trial| {
        let (_fleet, [main, request, _]) = start(trial)?;
        // Under a strong key, main's success wins over a failure and over another success.
        app(1).failure().push(&request)?;
        app(1).failure().fetch(&request)?;
        build(1, 0).push(&main)?;
        build(1, 0).pull(&request)?;
        ensure_weak(&request, &build(1, 0), "own failure")?;
        build(1, 7).push(&request)?;
        build(1, 0).pull(&request)?;
        // Main's failure hides no success of the merge request, and takes no weak key.
        build(2, 7).push(&request)?;
        app(2).failure().push(&main)?;
        build(2, 7).pull(&request)?;
        ensure_weak(&main, &build(1, 0), "main after its failure")?;

        ensure_weak(&request, &build(2, 7), "own later success")?;
        build(3, 0).push(&main)?;
        ensure_weak(&request, &build(3, 0), "main's later success")?;
        // A runner pushes what it pulled or built long ago.
        for old in [build(1, 0), build(2, 7)] {
            old.push(&request)?;
            ensure_weak(&request, &build(3, 0), "an old artifact, pushed again")?;
        }
        Ok(())
    });
}

#[test]
fn releases_leave_out_merge_requests_and_usage_counts_them_as_one() {
    Trial::run("fallback-pins", TIMEOUT, |trial| {
        let (fleet, [main, request, _]) = start(trial)?;
        let uri = app(1).strong_uri();
        let command = |verb, instance| ["ref", verb, &uri, "--instance", instance];
        app(1).failure().push(&request)?;
        for (verb, instance) in [("pin", "os"), ("verify", "os"), ("pin", "")] {
            weir_fails(&fleet, 0, &command(verb, instance), "no ref matches")?;
        }
        build(1, 0).push(&main)?;
        run_weir(&fleet, 0, &command("pin", "os"))?;
        run_weir(&fleet, 0, &command("verify", "os"))?;
        ensure!(instances(&fleet, &["--pinned"])? == json!(["os"]));
        build(1, 7).push(&request)?;
        run_weir(&fleet, 0, &command("pin", "os/mr"))?;
        ensure!(instances(&fleet, &["--pinned"])? == json!(["os", "os/mr/7"]));
        run_weir(&fleet, 0, &command("unpin", "os"))?;
        ensure!(instances(&fleet, &["--pinned"])? == json!([]));

        for author in 100..170 {
            let client = BlockingClient::of_instance(fleet.node(0), &format!("os/mr/{author}"))?;
            client.push("urn:image", client.upload(sample(author, 10))?)?;
        }
        fleet.set_retention("[[rule]]\nname = 'month'\nkeep = '30d'")?;
        let rows = |status: &Value| {
            let rows = status["retention"]["instances"]
                .as_array()
                .into_iter()
                .flatten();
            Value::from_iter(rows.map(|row| json!([row["name"], row["refs"]])))
        };
        let expected = json!([["os", 2], ["os/mr", 72]]);
        fleet.wait_status(0, "one row for merge requests", |status| {
            rows(status) == expected
        })?;
        Ok(())
    });
}

#[test]
fn a_revert_removes_and_blocks_an_artifact_in_every_instance() {
    Trial::run("revert-everywhere", TIMEOUT, |trial| {
        let (fleet, [main, request, release]) = start(trial)?;
        fleet.set_retention(
            "[[rule]]\nname = 'releases'\ninstance = 'release'\nkeep = 'forever'\nimmutable = true",
        )?;
        let good = build(1, 0);
        let bad = build(2, 13);
        let uri = app(2).strong_uri();
        good.push(&main)?;
        bad.offer(&main, Some(FAULTY))?;
        // A healthy runner has pulled the artifact, and pushes it to other instances before and
        // after the revert.
        bad.push(&request)?;
        ensure_contains(&run_weir(&fleet, 0, &REVERT)?, "in os/mr/7")?;
        for client in [&main, &request, &release] {
            let dropped = bad.push(client).err().map(|error| error.to_string());
            ensure_contains(&dropped.unwrap_or_default(), "blocked")?;
        }
        ensure!(instances(&fleet, &[&uri])? == json!([]));
        ensure_weak(&request, &good, "after the revert")?;
        build(2, 0).push(&release)?;

        let lifted = documents(&fleet, &["revert", "--by", "token:faulty", "--lift"])?;
        let lifted = Value::from_iter(lifted.iter().map(|row| row["instance"].clone()));
        ensure!(
            lifted == json!(["os", "os", "os/mr/7", "os/mr/7"]),
            "{lifted}"
        );
        bad.push(&request)?;
        // Repeating the revert does not undo what others have done since the blocks were lifted.
        run_weir(&fleet, 0, &REVERT)?;
        bad.pull(&request)
    });
}

#[test]
fn a_revert_spares_what_another_writer_had_pushed_first() {
    Trial::run("revert-of-a-copy", TIMEOUT, |trial| {
        let (fleet, [main, request, release]) = start(trial)?;
        let good = build(1, 0);
        good.push(&main)?;
        good.offer(&request, Some(FAULTY))?;
        // Everybody gets the same bytes from a source, so main's ref is not a copy of the faulty
        // runner's.
        let source = SyntheticArtifact::new("urn:source", [sample(1, 100)]);
        source.offer(&request, Some(FAULTY))?;
        source.push(&main)?;
        run_weir(&fleet, 0, &REVERT)?;
        ensure!(instances(&fleet, &[])? == json!(["os", "os", "os"]));
        good.push(&release)?;
        good.pull(&request).and(source.pull(&main))
    });
}
