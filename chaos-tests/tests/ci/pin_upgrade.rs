//! The upgrade from cluster version 11, which stored each pin in its refs and did not distinguish
//! failed builds from successful ones.
//!
//! `data-directories/pins` has a data directory that [`record`] wrote with version 1.2.0, and the
//! pins as that version listed them. Neither may change.

use std::{
    env, fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Result, ensure};
use bytes::Bytes;
use serde_json::{Value, json};
use weir_chaos_tests::{
    Trial,
    harness::{
        archives::{pack, unpack},
        fleet::{Fleet, Options},
        program,
        support::{documents, one_node, run_weir, weir_fails, write_file, write_rules_with_token},
        wait::eventually,
    },
    workloads::{
        client::BlockingClient,
        synthetic_artifact::{Element, SyntheticArtifact},
    },
};

const TIMEOUT: Duration = Duration::from_secs(300);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// If the recording is missing, the program at the path in this variable writes it.
const RECORD_VARIABLE: &str = "WEIR_RECORD_PINS_WITH";

/// The arguments of the administrator's pins. Version 1.2.0 pins both keys of an element.
const ADMIN_PINS: [&str; 7] = [
    "--element app --name 1.0 --note shipped",
    "--element lib --name 1.0 --note audited --until 2090-01-01",
    "--element pinned-failure --name 1.0 --note shipped --until 2091-01-01",
    "--element app --name 2.0",
    "--element lib --name 2.0",
    "--element app --note unnamed --until 2092-01-01",
    "--element lib --note other",
];

/// The arguments of the pins that `token:ci` owns.
const CLIENT_PINS: [&str; 3] = [
    "--element app --name 1.0 --note job-1 --until 2093-01-01",
    "--element lib --name 1.0 --note job-2",
    "--element lib --note job-3 --until 2094-01-01",
];

#[test]
fn pins_of_version_11_migrate_and_its_failures_are_recognised() {
    Trial::run("pin-upgrade", TIMEOUT, |trial| {
        let dir = program::workspace().join("chaos-tests/data-directories/pins");
        let archive = dir.join("1.2.0.tar.gz");
        let listing = dir.join("1.2.0.json");
        if let Some(old) = env::var_os(RECORD_VARIABLE).filter(|_| !archive.exists()) {
            fs::write(
                &listing,
                format!("{:#}\n", record(trial, old.into(), &archive)?),
            )?;
        }
        let expected: Value = serde_json::from_slice(&fs::read(listing)?)?;
        let ensure_same_pins = |fleet: &Fleet| {
            let listed = eventually("the pins", COMMAND_TIMEOUT, || list_pins(fleet))?;
            ensure!(extends(&listed, &expected), "{listed:#}");
            Ok(())
        };
        let mut fleet = Fleet::on_loopback(
            trial,
            Options {
                nodes: 0,
                ..Options::plain()
            },
        )?;
        fleet.make()?;
        unpack(trial, &archive, &fleet.node(0).data())?;
        fleet.start_all(&[0])?;
        ensure_same_pins(&fleet)?;
        ensure!(fleet.status(0)?["cluster_version"] == 15);
        // This must not depend on the background task that inspects the stored refs.
        ensure_success_stays(&fleet)?;
        ensure_same_pins(&fleet)?;
        fleet.kill(0);
        fleet.start_all(&[0])?;
        ensure_same_pins(&fleet)?;
        ensure_success_stays(&fleet)?;
        replace_failures(&fleet)
    });
}

fn ensure_success_stays(fleet: &Fleet) -> Result<()> {
    let client = BlockingClient::of(fleet.node(0))?;
    Element::named("unpinned").failure().offer(&client, None)?;
    success("unpinned").pull(&client)
}

/// Finds and replaces the stored failures, as an operator does after the upgrade.
fn replace_failures(fleet: &Fleet) -> Result<()> {
    let client = BlockingClient::of(fleet.node(0))?;
    let ensure_failures = |names: &[&str]| {
        let rows = documents(fleet, &["ref", "list", "--failed"])?;
        ensure!(rows.len() == 2 * names.len(), "{rows:?}");
        for element in names.iter().copied().map(Element::named) {
            for (uri, is_weak) in [(element.strong_uri(), false), (element.weak_uri(), true)] {
                let expected = json!({"uri": uri, "failed": true, "weak": is_weak});
                ensure!(rows.iter().any(|row| extends(row, &expected)), "{rows:?}");
            }
        }
        Ok(())
    };
    ensure_failures(&["failure", "pinned-failure"])?;
    let verify = ["ref", "verify", "--pin", "1.0"];
    weir_fails(fleet, 0, &verify, "pinned-failure")?;
    weir_fails(fleet, 0, &["ref", "pin", "--element", "failure"], "failed")?;
    success("failure").push(&client)?;
    success("pinned-failure").push(&client)?;
    ensure_failures(&["pinned-failure"])?;

    run_weir(
        fleet,
        0,
        &[
            "ref",
            "unpin",
            "--element",
            "pinned-failure",
            "--name",
            "1.0",
        ],
    )?;
    success("pinned-failure").push(&client)?;
    ensure_failures(&[])?;
    run_weir(fleet, 0, &verify).map(drop)
}

/// Writes the archive with an old program, and returns that program's listing of the pins.
fn record(trial: &Trial, old: PathBuf, archive: &Path) -> Result<Value> {
    let mut options = Options {
        program: Some(old),
        directory: "old",
        ..one_node(false)
    };
    // Some pins are then in a snapshot, and others only in the log.
    options.settings.push("raft.snapshot_entries=20".into());
    let mut fleet = Fleet::on_loopback(trial, options)?;
    run_weir(
        &fleet,
        0,
        &["access", "set", &write_rules_with_token(trial, "ci")?],
    )?;
    let node = fleet.node(0);
    let token = write_file(trial, "token", "ci")?;
    let client = BlockingClient::of(node)?;
    for name in ["app", "lib", "unpinned"] {
        success(name).push(&client)?;
    }
    for name in ["failure", "pinned-failure"] {
        Element::named(name).failure().push(&client)?;
    }
    for (pins, caller) in [
        (&ADMIN_PINS[..], vec!["--node", &node.admin]),
        (
            &CLIENT_PINS[..],
            vec!["--node", &node.client, "--token-file", &token],
        ),
    ] {
        for pin in pins {
            let words = [vec!["ref", "pin"], pin.split(' ').collect(), caller.clone()];
            fleet.weir(0, &words.concat(), COMMAND_TIMEOUT)?;
        }
    }
    let listed = list_pins(&fleet)?;
    fleet.kill(0);
    pack(trial, &fleet.node(0).data(), archive)?;
    Ok(listed)
}

fn success(name: &str) -> SyntheticArtifact {
    Element::named(name).success([Bytes::from(format!("output of {name}"))])
}

fn list_pins(fleet: &Fleet) -> Result<Value> {
    Ok(json!({
        "refs": documents(fleet, &["ref", "list", "--pinned"])?,
        "pins": documents(fleet, &["ref", "pins"])?,
    }))
}

/// Returns `true` if two documents are equal, apart from fields that only the new one has.
fn extends(new: &Value, old: &Value) -> bool {
    match (new, old) {
        (Value::Object(new), Value::Object(old)) => old
            .iter()
            .all(|(name, old)| new.get(name).is_some_and(|new| extends(new, old))),
        (Value::Array(new), Value::Array(old)) => {
            new.len() == old.len() && new.iter().zip(old).all(|(new, old)| extends(new, old))
        }
        _ => new == old,
    }
}
