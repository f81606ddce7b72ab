//! Tests that run the simulation with a range of seeds.
#![expect(clippy::print_stderr, reason = "which seeds fail, and what happened")]

use std::{
    fmt::Write as _,
    io::Write as _,
    sync::atomic::{AtomicUsize, Ordering},
    thread,
    time::{Duration, Instant},
};

use weir_core::entropy;

use super::{
    Outcome, broken_connections,
    changes::{death_in_a_handoff, growth, journal_error},
    chunks::near_duplicates,
    eviction::evicted,
    leadership::{leader_in_the_way, minority},
    older_copy,
    plans::{self, Case},
    power_cuts, run,
    withdrawals::in_a_partition,
};

/// Environment variable that selects the seeds: a count of seeds starting at 0, or a range such as
/// `1000..2000`.
const SEEDS_VARIABLE: &str = "WEIR_SEEDS";
/// Environment variable that selects a single seed, whose trace is printed if it fails.
const SEED_VARIABLE: &str = "WEIR_SEED";
/// Default number of seeds, which take about half a minute. `.ci/long` runs thousands.
const SEEDS: u64 = 20;
/// Seeds that once found a bug, and are run in addition to the default ones.
const REGRESSION_SEEDS: &[u64] = &[802, 998, 2567, 2745, 3698];
/// Number of seeds that are run twice to check determinism.
const REPEATED_SEEDS: u64 = 5;
/// Number of trace lines printed for a single seed.
const LINES: usize = 400;
/// Maximum number of violations printed. One wrong entry makes all later ones wrong, so the first
/// few are enough.
const VIOLATIONS: usize = 8;

fn number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{variable} is no number: {text}")),
    )
}

/// Returns the seeds that [`SEEDS_VARIABLE`] selects. The default is a fixed set plus one random
/// seed.
fn seeds() -> Vec<u64> {
    let Ok(text) = std::env::var(SEEDS_VARIABLE) else {
        let fresh = u64::from(entropy::random::<u32>());
        // Write to stderr directly and before the run, so that the seed is shown even if output is
        // captured or the run hangs.
        let _ = writeln!(std::io::stderr(), "simulation: fresh seed {fresh}");
        let same = (0..SEEDS).chain(REGRESSION_SEEDS.iter().copied());
        return same.chain([fresh]).collect();
    };
    match text.split_once("..").map(|(a, b)| (a.parse(), b.parse())) {
        Some((Ok(from), Ok(to))) => (from..to).collect(),
        _ => (0..number(SEEDS_VARIABLE).unwrap_or(SEEDS)).collect(),
    }
}

fn complaint(seed: u64, outcome: &Outcome) -> Option<String> {
    if outcome.violations.is_empty() {
        return None;
    }
    let mut text =
        format!("seed {seed}; again: {SEED_VARIABLE}={seed} bash .ci/test seeds_of_faults\n");
    for violation in outcome.violations.iter().take(VIOLATIONS) {
        let _ = writeln!(text, "  {violation}");
    }
    Some(text)
}

/// Asserts that a script violates no invariant with any of `seeds`.
fn all_hold(seeds: std::ops::Range<u64>, script: fn(u64) -> Outcome) {
    for seed in seeds {
        let violations = script(seed).violations;
        assert!(violations.is_empty(), "seed {seed}: {violations:#?}");
    }
}

/// Asserts that the plan comes true in each case.
fn plans_hold(seed: u64, cases: impl IntoIterator<Item = Case>) {
    for (case, seed) in cases.into_iter().zip(seed..) {
        let outcome = plans::run(seed, case);
        let violations = outcome.violations;
        assert!(
            violations.is_empty(),
            "seed {seed}, {case:?}: {violations:#?}"
        );
    }
}

mod slow {
    use super::*;

    /// These settings lose lookups, updates or uploads if a quorum or the plan is computed wrongly.
    #[test]
    #[ignore = "slow"]
    fn the_plan_comes_true_with_other_settings() {
        let cases: [(_, _, &[_]); 4] = [
            (3, 1, &[0, 1, 2]),
            (2, 1, &[0, 1, 2]),
            (3, 3, &[0, 1, 0, 0]),
            (5, 2, &[0, 1, 2, 0, 1, 2]),
        ];
        let case = |(replicas, write_quorum, zones)| Case {
            replicas,
            write_quorum,
            zones,
        };
        plans_hold(0, cases.map(case));
    }

    /// Guarantees P1 to P4 and P9 hold under network faults, power cuts and membership changes.
    #[test]
    #[ignore = "slow"]
    fn seeds_of_faults_break_no_promise() {
        if let Some(seed) = number(SEED_VARIABLE) {
            let outcome = run(seed);
            let events: Vec<_> = outcome
                .trace
                .lines()
                .filter(|line| !line.contains(" > "))
                .collect();
            let from = events.len().saturating_sub(LINES);
            eprintln!("{}", events[from..].join("\n"));
            eprintln!("{:?} of {:?}", outcome.counts, outcome.simulated);
            assert_eq!(complaint(seed, &outcome), None);
            return;
        }
        let seeds = seeds();
        let begun = Instant::now();
        let next = AtomicUsize::new(0);
        let failed = std::sync::Mutex::new(Vec::new());
        let total = std::sync::Mutex::new((Duration::ZERO, 0, 0, 0, 0));
        let work = || loop {
            let Some(&seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed)) else {
                return;
            };
            let outcome = run(seed);
            let mut total = total.lock().unwrap();
            total.0 += outcome.simulated;
            total.1 += outcome.counts.messages;
            total.2 += outcome.counts.responses;
            total.3 += outcome.counts.faults;
            total.4 += outcome.counts.refs;
            if let Some(text) = complaint(seed, &outcome) {
                eprintln!("{text}");
                failed.lock().unwrap().push(seed);
            }
        };
        let threads = thread::available_parallelism().map_or(2, usize::from);
        thread::scope(|scope| {
            for _ in 0..threads {
                scope.spawn(work);
            }
        });
        let (simulated, messages, responses, faults, refs) = total.into_inner().unwrap();
        let took = begun.elapsed();
        let seeds = seeds.len() as u64;
        eprintln!(
            "{seeds} seeds: {:.0} s simulated in {:.1} s ({:.0} times), {messages} messages, \
         {responses} responses, {refs} of refs checked, {faults} faults",
            simulated.as_secs_f64(),
            took.as_secs_f64(),
            simulated.as_secs_f64() / took.as_secs_f64(),
        );
        let failed = failed.into_inner().unwrap();
        assert!(failed.is_empty(), "seeds that fail: {failed:?}");
        // A run with too few events proves nothing.
        assert!(
            responses > 20 * seeds && faults > seeds,
            "too little happened"
        );
    }

    /// Guarantees P1, P2, P5 and P7 hold for chunked blobs. Each run transfers many megabytes,
    /// so only every eighth seed is used.
    #[test]
    #[ignore = "slow"]
    fn chunked_blobs_keep_their_guarantees_under_faults() {
        let given = number(SEED_VARIABLE).map(|seed| vec![seed]);
        for seed in given.unwrap_or_else(seeds).into_iter().step_by(8) {
            let outcome = near_duplicates(seed);
            let violations = outcome.violations;
            assert!(
                violations.is_empty(),
                "{SEED_VARIABLE}={seed}: {violations:#?}"
            );
        }
    }

    /// Guarantee P8: no node serves a token, a ref or a blob once its withdrawal has ended.
    #[test]
    #[ignore = "slow"]
    fn withdrawals_are_in_force_on_a_node_that_is_cut_off() {
        all_hold(0..3, in_a_partition);
    }

    /// Guarantee P3: acknowledged data survives a simultaneous power cut of all nodes, even if the
    /// leader had not synced it yet.
    #[test]
    #[ignore = "slow"]
    fn power_cuts_of_all_nodes_lose_nothing() {
        all_hold(0..3, power_cuts);
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn the_plan_comes_true_with_every_setting_and_layout() {
        let seed = number(SEED_VARIABLE).unwrap_or_else(|| entropy::random::<u32>().into());
        eprintln!("{SEED_VARIABLE}={seed}");
        plans_hold(seed, Case::all());
    }

    #[test]
    #[ignore = "long"]
    fn the_same_seed_gives_the_same_run_with_chunks() {
        let once = near_duplicates(1_000).trace;
        let again = near_duplicates(1_000).trace;
        let first_difference = once.lines().zip(again.lines()).find(|(a, b)| a != b);
        assert_eq!(first_difference, None);
        assert_eq!(once.len(), again.len());
    }

    #[test]
    #[ignore = "long"]
    fn withdrawals_are_in_force_under_many_faults() {
        all_hold(3..60, in_a_partition);
    }

    /// Guarantee P1: an upload acknowledged while a single node grows into a cluster has a write
    /// quorum of copies.
    #[test]
    #[ignore = "long"]
    fn an_acknowledged_upload_has_its_copies_while_a_cluster_grows() {
        all_hold(0..6, growth);
    }

    /// Guarantees P2 and P9: a node that is permanently dead or never started does not block a
    /// handoff.
    #[test]
    #[ignore = "long"]
    fn a_death_in_a_handoff_is_made_up_for() {
        all_hold(0..1, death_in_a_handoff);
    }

    /// Guarantee P10: a node on which Raft has failed keeps working with the other nodes.
    #[test]
    #[ignore = "long"]
    fn a_journal_error_holds_no_handoff_up() {
        all_hold(0..4, journal_error);
    }

    /// Guarantee P2: reachable data can be read even if the previous connections have broken.
    #[test]
    #[ignore = "long"]
    fn broken_connections_cost_no_read() {
        all_hold(0..3, broken_connections);
    }

    /// Guarantee P9: a majority knows of each start, so a copy from before a start cannot pass the
    /// check-in.
    #[test]
    #[ignore = "long"]
    fn an_older_copy_never_takes_part() {
        all_hold(0..2, older_copy);
    }

    /// Guarantee P7: a ref is removed once every node has lost one of its blobs, and no sooner.
    #[test]
    #[ignore = "long"]
    fn refs_go_when_their_blobs_are_gone_from_every_node() {
        all_hold(0..4, evicted);
    }

    /// Guarantee P12: a node only reports a leader if changes can be committed through it.
    #[test]
    #[ignore = "long"]
    fn a_minority_tells_of_no_leader() {
        all_hold(0..4, minority);
    }

    /// Guarantee P4: a leader that no majority responds to does not prevent the election of
    /// another.
    #[test]
    #[ignore = "long"]
    fn a_leader_that_hears_nobody_makes_way() {
        all_hold(0..4, leader_in_the_way);
    }

    /// Determinism is what makes a failed run reproducible.
    #[test]
    #[ignore = "long"]
    fn the_same_seed_gives_the_same_run() {
        let twice = |seed| {
            let once = run(seed);
            let again = run(seed);
            let lines = once.trace.lines().zip(again.trace.lines()).enumerate();
            for (line, (a, b)) in lines {
                assert_eq!(a, b, "seed {seed}, line {line}");
            }
            assert_eq!(once.trace.len(), again.trace.len(), "seed {seed}");
            assert!(once.trace.lines().count() > 500, "seed {seed} is no run");
        };
        thread::scope(|scope| {
            for seed in 1_000..1_000 + REPEATED_SEEDS {
                scope.spawn(move || twice(seed));
            }
        });
    }
}
