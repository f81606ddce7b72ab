//! Tests that the workloads and checkers detect the wrong responses of a lying server.

use std::time::Duration;

use weir_chaos_tests::{
    checkers::{
        history::Operation,
        invariants::durable,
        oracle::{Verdict, blobs, linear},
    },
    workloads::load::{
        Artifacts, Blobs, Load, LoadResult, Nodes, Options, Presence, Refs, Results, Workload,
        ledger,
    },
};

use super::lying_server::{Lie, LyingServers};

const TIMEOUT: Duration = Duration::from_secs(120);

/// Maximum number of runs to detect a lie. Some lies occur only rarely.
const MAX_RUNS: u64 = 16;

/// Runs a workload against lying nodes, and returns the checkers' errors, if any.
fn found<W: Workload>(
    lie: Lie,
    seed: u64,
    workload: W,
    operations: usize,
    checker: impl FnOnce(&[Operation]) -> Verdict,
) -> Option<String> {
    let servers = LyingServers::start(lie);
    let options = Options {
        per_second: 2_000.0,
        ..Options::new(Nodes::new(servers.urls.clone()), seed)
    };
    let load = Load::start(workload, options).unwrap();
    // A breach ends the wait early. `insist` reports it below.
    let _ = load.reach(operations, TIMEOUT);
    let done: LoadResult = load.finish().unwrap();
    let verdict = checker(&done.history).ensure_passed();
    let depth = durable::Depth {
        seed,
        range_read_interval: 4,
        retry_timeout: Duration::ZERO,
    };
    let digests = ledger::blobs(&done.ledger.entries());
    let durable = durable::check(&servers.urls[..1], &digests, depth).map(drop);
    let wrong = [done.ensure_passed(), verdict, durable];
    let texts = wrong.iter().filter_map(|wrong| wrong.as_ref().err());
    texts
        .map(|error| format!("{error:#}"))
        .reduce(|a, b| a + "\n" + &b)
}

fn check(lie: Lie, expected: &str, run: impl Fn(u64) -> Option<String>) {
    let mut reports = Vec::new();
    for seed in 0..MAX_RUNS {
        let text = run(seed).unwrap_or_default();
        if text.contains(expected) {
            return;
        }
        reports.push(text);
    }
    panic!("{lie:?} was not detected; the runs reported {reports:?}");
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
    #[ignore = "slow"]
    fn uploads_are_interrupted_resumed_and_forged() {
        let servers = LyingServers::start(Lie::None);
        let options = Options {
            per_second: 2_000.0,
            ..Options::new(Nodes::new(servers.urls.clone()), 5)
        };
        let load = Load::start(Blobs::new(3_000_000), options).unwrap();
        load.reach(400, TIMEOUT).unwrap();
        let counts = load.finish().unwrap().counts;
        for what in ["cut", "resumed", "forged"] {
            assert!(counts.contains_key(what), "nothing was {what}: {counts:?}");
        }
    }

    #[test]
    #[ignore = "slow"]
    fn wrong_ref_responses_are_detected() {
        for (lie, expected) in [
            (Lie::StaleReads, "have a violation"),
            (Lie::TornUris, "have a violation"),
            (Lie::Misses, "have a violation"),
            (Lie::AppliesRejected, "that nobody wrote"),
            (Lie::SwapsBlobs, "points to the wrong blob"),
            (Lie::WrongByte, "bytes that do not match"),
        ] {
            check(lie, expected, |seed| {
                found(lie, seed, Refs::new(5, 0.5), 300, linear::check)
            });
        }
    }

    #[test]
    #[ignore = "slow"]
    fn wrong_artifact_responses_are_detected() {
        for (lie, expected) in [
            (Lie::DropsUploads, "closure is incomplete"),
            (Lie::AllPresent, "absent"),
            (Lie::WrongByte, "bytes that do not match"),
            (Lie::TornUris, "have a violation"),
        ] {
            let artifacts = Artifacts { keys: 3, pulls: 60 };
            check(lie, expected, |seed| {
                found(lie, seed, artifacts, 80, linear::check)
            });
        }
    }

    #[test]
    #[ignore = "slow"]
    fn wrong_blob_responses_are_detected() {
        for (lie, expected) in [
            (Lie::AcceptsForgeries, "accepted"),
            (Lie::WrongByte, "bytes that do not match"),
            (Lie::WrongPart, "do not match the range"),
            (Lie::DropsUploads, "said to be absent"),
            (Lie::AllPresent, "present"),
            (Lie::StoresPartialUploads, "bytes that do not match"),
        ] {
            let checker = |history: &[Operation]| blobs::check(history, true, None);
            // An interrupted upload needs several messages, because a single one may never arrive.
            let max_bytes = match lie {
                Lie::StoresPartialUploads => 3_000_000,
                _ => 500_000,
            };
            check(lie, expected, |seed| {
                found(lie, seed, Blobs::new(max_bytes), 200, checker)
            });
        }
    }

    #[test]
    #[ignore = "slow"]
    fn wrong_presence_responses_are_detected() {
        for (lie, expected) in [
            (Lie::AllPresent, "present, but node"),
            (Lie::DropsUploads, "said to be absent"),
            (Lie::WrongByte, "bytes that do not match"),
        ] {
            let checker = |history: &[Operation]| blobs::check(history, true, None);
            check(lie, expected, |seed| {
                found(lie, seed, Presence::new(50, None), 2_000, checker)
            });
        }
    }

    #[test]
    #[ignore = "slow"]
    fn wrong_action_result_responses_are_detected() {
        for (lie, expected) in [
            (Lie::StaleReads, "have a violation"),
            (Lie::AppliesRejected, "that nobody wrote"),
        ] {
            check(lie, expected, |seed| {
                found(lie, seed, RESULTS, 300, linear::check)
            });
        }
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn correct_responses_pass_all_checkers() {
        for lie in [Lie::None, Lie::Indeterminate] {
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
