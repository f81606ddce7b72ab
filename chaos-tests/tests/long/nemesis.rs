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

const LIMIT: Duration = Duration::from_secs(900);
const HOLD: Duration = Duration::from_secs(1);
const SEED: u64 = 11;

fn three() -> Options {
    Options {
        nodes: 3,
        ..Options::default()
    }
}

fn order(fleet: &mut Fleet, fault: &str) -> Result<()> {
    Script::just(fault, SEED, HOLD).run(fleet, |_, _| Ok(()))
}

/// Nodes on loopback are killed and paused.
#[test]
fn faults_happen_and_heal_on_loopback() {
    Trial::run("nemesis-loopback", LIMIT, |trial| {
        let mut fleet = Fleet::on_loopback(trial, three())?;
        for fault in ["kill-leader", "pause"] {
            order(&mut fleet, fault)?;
        }
        ensure!(fleet.testbed().is_err() && fleet.power_cut(&[0], None).is_err());
        Ok(())
    });
}

/// Injects all these faults into one fleet. `WEIR_FAULTS` selects others, as a comma-separated
/// list.
#[test]
fn faults_of_no_other_test_happen_and_heal() {
    if let Err(why) = rig::available() {
        return skip(&why);
    }
    let clocks = clock::available();
    if let Err(why) = &clocks {
        skip(&format!("clock faults are skipped: {why}"));
    }
    let disks = faultdisk::available();
    if let Err(why) = &disks {
        skip(&format!("disk faults are skipped: {why}"));
    }
    Trial::run("nemesis-testbed", LIMIT, move |trial| {
        let wanted = std::env::var("WEIR_FAULTS").unwrap_or_default();
        let is_wanted = |name| match wanted.as_str() {
            "" => !is_ordered_elsewhere(name),
            some => some.split(',').any(|one| one == name),
        };
        let mut options = Options {
            clocks: clocks.is_ok(),
            ..three()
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
            order(&mut fleet, name)?;
        }
        Ok(())
    });
}

fn is_ordered_elsewhere(fault: &str) -> bool {
    // Disk errors affect only a node that is under load.
    fault.ends_with("-errors")
        || DRILLS.iter().any(|drill| drill.fault == fault)
        || SMOKE.iter().any(|name| {
            let scenario = scenario::find(name).expect("every smoke scenario exists");
            scenario.plan.faults().contains(&fault)
        })
}
