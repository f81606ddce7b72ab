//! Fault injection: every fault can be injected by name and healed, after which all members serve
//! again. These tests cover the faults that no `chaos smoke` scenario and no drill injects.
//!
//! The scenarios check the guarantees about data during faults.

use std::time::Duration;

use anyhow::{Result, ensure};
use weir_chaos_tests::{
    Trial,
    chaos::{
        drill::DRILLS,
        scenario::{self, SMOKE},
    },
    faults::{
        nemesis::{KINDS, Script},
        rig::{self, Backing, faultdisk},
    },
    harness::{
        fleet::{Fleet, Options, clock},
        skip::skip,
    },
};

const TIMEOUT: Duration = Duration::from_secs(900);
const HOLD: Duration = Duration::from_secs(1);
const SEED: u64 = 11;

fn three_nodes() -> Options {
    Options {
        nodes: 3,
        ..Options::default()
    }
}

fn inject(fleet: &mut Fleet, fault: &str) -> Result<()> {
    Script::just(fault, SEED, HOLD).run(fleet, |_, _| Ok(()))
}

/// Nodes on loopback are killed and paused.
#[test]
fn faults_are_injected_and_healed_on_loopback() {
    Trial::run("nemesis-loopback", TIMEOUT, |trial| {
        let mut fleet = Fleet::on_loopback(trial, three_nodes())?;
        for fault in ["kill-leader", "pause"] {
            inject(&mut fleet, fault)?;
        }
        ensure!(fleet.testbed().is_err() && fleet.power_cut(&[0], None).is_err());
        Ok(())
    });
}

/// Injects all these faults into one fleet. `WEIR_FAULTS` selects others, as a comma-separated
/// list.
#[test]
fn faults_that_no_other_test_covers_are_injected_and_healed() {
    if let Err(reason) = rig::available() {
        return skip(&reason);
    }
    let clocks = clock::available();
    if let Err(reason) = &clocks {
        skip(&format!("clock faults are skipped: {reason}"));
    }
    let disks = faultdisk::available();
    if let Err(reason) = &disks {
        skip(&format!("disk faults are skipped: {reason}"));
    }
    Trial::run("nemesis-testbed", TIMEOUT, move |trial| {
        let wanted = std::env::var("WEIR_FAULTS").unwrap_or_default();
        let is_wanted = |name| match wanted.as_str() {
            "" => !is_injected_elsewhere(name),
            some => some.split(',').any(|one| one == name),
        };
        let mut options = Options {
            clocks: clocks.is_ok(),
            ..three_nodes()
        };
        if disks.is_ok() {
            options.volume.backing = Backing::FaultDisk;
        }
        let mut fleet = Fleet::in_testbed(trial, options)?;
        let kinds = KINDS
            .iter()
            .filter(|kind| kind.fits(&fleet) && is_wanted(kind.name));
        let names: Vec<_> = kinds.map(|kind| kind.name).collect();
        ensure!(!names.is_empty(), "no faults");
        for name in names {
            inject(&mut fleet, name)?;
        }
        Ok(())
    });
}

fn is_injected_elsewhere(fault: &str) -> bool {
    // Disk errors affect only a node that is under load.
    fault.ends_with("-errors")
        || DRILLS.iter().any(|drill| drill.fault == fault)
        || SMOKE.iter().any(|name| {
            let scenario = scenario::find(name).expect("every smoke scenario exists");
            scenario.plan.faults().contains(&fault)
        })
}
