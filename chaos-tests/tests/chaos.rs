//! `chaos smoke`, `chaos drill`, and the command line of `chaos`.

use std::{
    io::{self, Write},
    process::Command,
    time::Duration,
};

use parking_lot::Mutex;
use weir_chaos_tests::{
    Trial, builds,
    drill::DRILLS,
    fleet::{Fleet, Options},
    program::{self, PROGRAM_VARIABLE},
    rig,
    scenario::SMOKE,
    skip::skip,
};

/// Held while clusters run: two selections at once would measure each other.
static MACHINE: Mutex<()> = Mutex::new(());

fn chaos(words: &[&str]) -> (bool, String) {
    // By itself `chaos` would have it built with the features of a release, and most
    // dependencies with it.
    let weir = program::weir_for_all().expect("weir can be built");
    let output = Command::new(env!("CARGO_BIN_EXE_chaos"))
        .env(PROGRAM_VARIABLE, weir)
        .args(words)
        .output()
        .expect("chaos can be started");
    let said = String::from_utf8_lossy(&output.stdout);
    let complaint = String::from_utf8_lossy(&output.stderr);
    (output.status.success(), format!("{said}{complaint}"))
}

/// No promise is broken by any scenario of the selection, nor by one with a
/// fresh seed. Where networks and volumes cannot be had, only those run that
/// kill and pause.
#[test]
fn promises_hold_under_the_selection() {
    let _machine = MACHINE.lock();
    let rig = rig::available();
    if let Err(why) = &rig {
        skip(&format!("nodes are only killed and paused: {why}"));
    }
    let (passed, said) = chaos(&[
        "smoke",
        "--at-once",
        "3",
        "--minutes",
        "30",
        "--fetches-times",
        "40",
    ]);
    assert!(passed, "{said}");
    let _ = writeln!(io::stderr(), "{said}");
    let count = |unit| total(&said, unit);
    assert_eq!((count("of them failed"), count("violations")), (0, 0));
    assert!(count("of refs)") > 0 && count("reads back") > 0, "{said}");
    if rig.is_ok() {
        assert_eq!(count("runs of"), SMOKE.len() + 1, "{said}");
    }
}

/// Under one case of each partial failure no build fails, nodes agree afterwards, and a node that
/// is called safe to stop is.
#[test]
fn builds_survive_partial_failures_and_nodes_agree_afterwards() {
    let _machine = MACHINE.lock();
    let bst = || builds::available().map_err(|why| format!("{why:#}"));
    if let Err(why) = rig::available().and_then(|()| bst()) {
        return skip(&why);
    }
    let (passed, said) = chaos(&["drill"]);
    assert!(passed, "{said}");
    let _ = writeln!(io::stderr(), "{said}");
    let short = DRILLS.iter().filter_map(|drill| drill.short_case(1));
    assert_eq!(total(&said, "cases passed in"), short.count(), "{said}");
}

/// The comparison of nodes would pass whatever they hold if it did not see all of their state.
#[test]
fn the_applied_state_of_a_node_shows_refs_pins_settings_and_access_rules() {
    Trial::run("applied-state", Duration::from_secs(300), |trial| {
        let options = Options {
            nodes: 1,
            ..Options::default()
        };
        let fleet = Fleet::on_loopback(trial, options)?;
        let before = fleet.applied_state(0)?;
        let uri = fleet.change_state(0)?;
        let after = fleet.applied_state(0)?;
        let changed: Vec<_> = after.difference(&before).collect();
        let [access, pushed, setting] = changed[..] else {
            panic!("{changed:#?}");
        };
        assert!(access.starts_with("access") && access.contains(&uri));
        assert!(pushed.contains("pin: Some") && pushed.contains("revision: "));
        assert!(setting.contains("scrub.every"), "{setting}");
        Ok(())
    });
}

/// The number before these words in the totals, which are the last to have them.
fn total(said: &str, unit: &str) -> usize {
    let before = said.rsplit_once(unit).map(|(before, _)| before);
    let number = before.and_then(|before| before.split_whitespace().last());
    let number = number.map(|number| number.trim_start_matches('('));
    number
        .and_then(|number| number.parse().ok())
        .unwrap_or_else(|| panic!("no number of {unit:?} in {said}"))
}

#[test]
fn a_mistake_is_told_from_a_failed_run() {
    let (passed, said) = chaos(&["run", "--scenario", "happiness"]);
    assert!(!passed && said.contains("chaos list"), "{said}");
    let (passed, said) = chaos(&["drill", "--only", "happiness"]);
    assert!(!passed && said.contains("slow-dns"), "{said}");
    let (passed, said) = chaos(&["list"]);
    assert!(passed && said.contains("kill-leader"), "{said}");
    let (passed, said) = chaos(&["replay", "/nowhere"]);
    assert!(!passed && said.contains("cannot read"), "{said}");
}
