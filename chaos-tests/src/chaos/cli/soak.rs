//! `chaos soak`: runs random scenarios until the time is up.

use std::time::Instant;

use anyhow::Result;
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use super::{
    SoakArgs, fresh_seed, have_all_passed, is_supported, minutes, print_line, print_report, smoke,
    workers::{Task, run_all},
};
use crate::{
    chaos::{
        run::Summary,
        scenario::{SCENARIOS, Scenario},
    },
    faults::rig,
    workloads::builds,
};

/// Runs scenarios until the time is up. Returns `true` if all passed.
pub(super) fn run(args: &SoakArgs) -> Result<bool> {
    let limit = minutes(args.minutes)?;
    let seed = args.seed.map_or_else(fresh_seed, Ok)?;
    print_line(format!(
        "chaos soak --minutes {} --seed {seed} --fetches-times {}",
        args.minutes, args.fetches.fetches_times
    ));
    smoke::prepare()?;
    if let Err(reason) = rig::available() {
        print_line(format!("plain processes: {reason}"));
    } else if let Err(reason) = rig::faultdisk::available() {
        print_line(format!("failing disks are unavailable: {reason}"));
    }
    let builds = builds::available();
    if let Err(reason) = &builds {
        print_line(format!("real builds are unavailable: {reason:#}"));
    }
    let mut supported: Vec<&'static Scenario> = Vec::new();
    for scenario in SCENARIOS {
        if scenario.work.builds && builds.is_err() {
            continue;
        }
        if is_supported(scenario)? {
            supported.push(scenario);
        }
    }
    let start = Instant::now();
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut summary = Summary::default();
    run_all(
        args.at_once,
        || {
            let task = Task {
                scenario: supported[rng.random_range(0..supported.len())],
                seed: rng.random_range(0..1_000_000_000),
                fetches_times: args.fetches.fetches_times,
            };
            (start.elapsed() < limit).then_some(task)
        },
        |report| {
            summary.add(&report);
            print_report(&report);
        },
    );
    print_line(format!("\n{summary}"));
    have_all_passed(&summary)
}
