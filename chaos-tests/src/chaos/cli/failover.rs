//! `chaos failover`: repeatedly kills the leader, and measures how long pushes wait.

use anyhow::{Result, ensure};
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use super::{
    FailoverArgs, fresh_seed, have_all_passed, print_line, print_report, smoke,
    workers::{Task, run_all},
};
use crate::chaos::{run::Summary, scenario};

/// The scenario that is repeated.
const SCENARIO: &str = "kill-leaders";

/// Kills the requested number of leaders. Returns `true` if all runs passed.
pub(super) fn run(args: &FailoverArgs) -> Result<bool> {
    ensure!(args.kills > 0, "--kills must be at least 1");
    let seed = args.seed.map_or_else(fresh_seed, Ok)?;
    print_line(format!(
        "chaos failover --kills {} --seed {seed}",
        args.kills
    ));
    smoke::prepare()?;
    let scenario = scenario::find(SCENARIO)?;
    let kills = scenario.script(seed, |_| true)?.steps.len();
    let mut rng = SmallRng::seed_from_u64(seed);
    let seeds = (0..args.kills.div_ceil(kills)).map(|_| rng.random_range(0..1_000_000_000));
    let mut seeds = seeds.collect::<Vec<_>>().into_iter();
    let mut summary = Summary::default();
    run_all(
        1,
        || {
            seeds.next().map(|seed| Task {
                scenario,
                seed,
                fetches_times: 1,
            })
        },
        |report| {
            summary.add(&report);
            print_report(&report);
        },
    );
    print_line(format!("\n{summary}"));
    have_all_passed(&summary)
}
