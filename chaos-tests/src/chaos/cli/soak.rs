//! `chaos soak`: runs random scenarios until the time is up.

use std::time::Instant;

use anyhow::Result;
use rand::{Rng, SeedableRng, rngs::SmallRng};

use super::{
    SoakArgs, can_be_had, fresh_seed, have_all_passed, minutes, say, smoke, tell,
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
    say(format!(
        "chaos soak --minutes {} --seed {seed} --fetches-times {}",
        args.minutes, args.fetches.fetches_times
    ));
    smoke::prepare()?;
    if let Err(why) = rig::available() {
        say(format!("plain processes: {why}"));
    } else if let Err(why) = rig::faultdisk::available() {
        say(format!("failing disks are unavailable: {why}"));
    }
    let builds = builds::available();
    if let Err(why) = &builds {
        say(format!("real builds are unavailable: {why:#}"));
    }
    let mut fitting: Vec<&'static Scenario> = Vec::new();
    for scenario in SCENARIOS {
        if scenario.work.builds && builds.is_err() {
            continue;
        }
        if can_be_had(scenario)? {
            fitting.push(scenario);
        }
    }
    let start = Instant::now();
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut summary = Summary::default();
    run_all(
        args.at_once,
        || {
            let task = Task {
                scenario: fitting[rng.random_range(0..fitting.len())],
                seed: rng.random_range(0..1_000_000_000),
                fetches_times: args.fetches.fetches_times,
            };
            (start.elapsed() < limit).then_some(task)
        },
        |report| {
            summary.add(&report);
            tell(&report);
        },
    );
    say(format!("\n{summary}"));
    have_all_passed(&summary)
}
