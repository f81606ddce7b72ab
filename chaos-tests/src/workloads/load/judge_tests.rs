//! Tests that the workloads and checkers detect the wrong responses of a lying server.

use std::time::Duration;

use super::{
    Artifacts, Blobs, Load, LoadResult, Nodes, Options, Presence, Refs, Results, Workload, ledger,
    lying_server::{Lie, LyingServers},
};
use crate::checkers::{
    history::Operation,
    invariants::durable,
    oracle::{Verdict, blobs, linear},
};

const LIMIT: Duration = Duration::from_secs(120);

/// Maximum number of runs to detect a lie. Some lies occur only rarely.
const RUNS: u64 = 16;

/// Runs a workload against lying nodes, and returns the checkers' errors, if any.
fn found<W: Workload>(
    lie: Lie,
    seed: u64,
    workload: W,
    operations: usize,
    judge: impl FnOnce(&[Operation]) -> Verdict,
) -> Option<String> {
    let liars = LyingServers::start(lie);
    let options = Options {
        per_second: 2_000.0,
        ..Options::new(Nodes::new(liars.urls.clone()), seed)
    };
    let load = Load::start(workload, options).unwrap();
    // A breach ends the wait early. `insist` reports it below.
    let _ = load.reach(operations, LIMIT);
    let done: LoadResult = load.finish().unwrap();
    let judged = judge(&done.history).insist();
    let depth = durable::Depth {
        seed,
        parts_every: 4,
        patience: Duration::ZERO,
    };
    let names = ledger::blobs(&done.ledger.entries());
    let durable = durable::check(&liars.urls[..1], &names, depth).map(drop);
    let wrong = [done.insist(), judged, durable];
    let texts = wrong.iter().filter_map(|wrong| wrong.as_ref().err());
    texts
        .map(|error| format!("{error:#}"))
        .reduce(|a, b| a + "\n" + &b)
}

fn check(lie: Lie, says: &str, run: impl Fn(u64) -> Option<String>) {
    let mut told = Vec::new();
    for seed in 0..RUNS {
        let text = run(seed).unwrap_or_default();
        if text.contains(says) {
            return;
        }
        told.push(text);
    }
    panic!("{lie:?} was not detected; the runs reported {told:?}");
}

/// The lying server has no key-value cache.
const RESULTS: Results = Results {
    actions: 5,
    values: 0,
};

mod slow {
    use super::*;

    /// The blob workload cuts off, resumes and forges uploads.
    #[test]
    fn uploads_are_cut_resumed_and_forged() {
        let liars = LyingServers::start(Lie::None);
        let options = Options {
            per_second: 2_000.0,
            ..Options::new(Nodes::new(liars.urls.clone()), 5)
        };
        let load = Load::start(Blobs::new(3_000_000), options).unwrap();
        load.reach(400, LIMIT).unwrap();
        let counts = load.finish().unwrap().counts;
        for what in ["cut", "resumed", "forged"] {
            assert!(counts.contains_key(what), "nothing was {what}: {counts:?}");
        }
    }

    #[test]
    fn lies_about_refs_are_noticed() {
        for (lie, says) in [
            (Lie::OldRefs, "have a violation"),
            (Lie::TornUris, "have a violation"),
            (Lie::Misses, "have a violation"),
            (Lie::HappensAnyway, "that nobody wrote"),
            (Lie::MixesUp, "points to the wrong blob"),
            (Lie::WrongByte, "bytes that do not match"),
        ] {
            check(lie, says, |seed| {
                found(lie, seed, Refs::new(5, 0.5), 300, linear::check)
            });
        }
    }

    #[test]
    fn lies_about_artifacts_are_noticed() {
        for (lie, says) in [
            (Lie::Forgets, "closure is incomplete"),
            (Lie::AllPresent, "absent"),
            (Lie::WrongByte, "bytes that do not match"),
            (Lie::TornUris, "have a violation"),
        ] {
            let artifacts = Artifacts { keys: 3, pulls: 60 };
            check(lie, says, |seed| {
                found(lie, seed, artifacts, 80, linear::check)
            });
        }
    }

    #[test]
    fn lies_about_blobs_are_noticed() {
        for (lie, says) in [
            (Lie::TakesForgeries, "accepted"),
            (Lie::WrongByte, "bytes that do not match"),
            (Lie::WrongPart, "do not match the range"),
            (Lie::Forgets, "said to be absent"),
            (Lie::AllPresent, "present"),
            (Lie::KeepsCuts, "bytes that do not match"),
        ] {
            let judge = |history: &[Operation]| blobs::check(history, true, None);
            // An interrupted upload needs several messages, because a single one may never arrive.
            let max_bytes = match lie {
                Lie::KeepsCuts => 3_000_000,
                _ => 500_000,
            };
            check(lie, says, |seed| {
                found(lie, seed, Blobs::new(max_bytes), 200, judge)
            });
        }
    }

    #[test]
    fn lies_about_presence_are_noticed() {
        for (lie, says) in [
            (Lie::AllPresent, "present, but node"),
            (Lie::Forgets, "said to be absent"),
            (Lie::WrongByte, "bytes that do not match"),
        ] {
            let judge = |history: &[Operation]| blobs::check(history, true, None);
            check(lie, says, |seed| {
                found(lie, seed, Presence::new(50, None), 2_000, judge)
            });
        }
    }

    #[test]
    fn lies_about_results_are_noticed() {
        for (lie, says) in [
            (Lie::OldRefs, "have a violation"),
            (Lie::HappensAnyway, "that nobody wrote"),
        ] {
            check(lie, says, |seed| {
                found(lie, seed, RESULTS, 300, linear::check)
            });
        }
    }
}

mod long {
    use super::*;

    #[test]
    fn honest_nodes_are_not_accused() {
        for lie in [Lie::None, Lie::Unsure] {
            let exact = |history: &[Operation]| blobs::check(history, lie == Lie::None, None);
            let artifacts = Artifacts { keys: 5, pulls: 50 };
            for found in [
                found(lie, 1, Refs::new(5, 0.5), 300, linear::check),
                found(lie, 2, artifacts, 80, linear::check),
                found(lie, 3, Blobs::new(200_000), 300, exact),
                found(lie, 4, Presence::new(50, None), 2_000, exact),
                found(lie, 5, RESULTS, 300, linear::check),
            ] {
                assert_eq!(found, None, "{lie:?}");
            }
        }
    }
}
