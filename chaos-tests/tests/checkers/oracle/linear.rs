//! Protects: the oracle accepts exactly the linearizable histories.

use rand::{RngExt, SeedableRng, rngs::SmallRng};
use weir_chaos_tests::checkers::{
    history::{Kind, Operation},
    oracle::{
        frontier,
        linear::{check, relevant_operations},
    },
};

use crate::operations::{
    Shape, Variants, corrupt, delete, hit, is_possible, miss, simulate, write,
};

fn assert_all_methods_agree(history: &[Operation], good: bool, what: &str) {
    let verdict = check(history);
    assert_eq!(verdict.ensure_passed().is_ok(), good, "{what}: {verdict:?}");
    // The search must reach the same verdict, even if `check` has used sorting.
    let mut sorted = relevant_operations(history);
    sorted.sort_by_key(|op| op.start);
    let searched = frontier::search(&sorted);
    assert_eq!(
        searched == frontier::Outcome::Possible,
        good,
        "{what}: {searched:?}"
    );
    assert_eq!(is_possible(history), good, "{what}: brute force");
}

mod slow {
    use super::*;

    /// Each case is a known way in which a cluster can fail.
    #[test]
    #[ignore = "slow"]
    fn non_linearizable_histories_are_rejected() {
        let two_writes = [write(1, 0, 9), write(2, 10, 19)];
        let with = |more: &[Operation]| [&two_writes, more].concat();
        for (what, history) in [
            ("a stale read", with(&[hit(1, 20, 29)])),
            ("a lost write", with(&[hit(2, 20, 29), hit(1, 30, 39)])),
            ("a value that was never written", with(&[hit(3, 20, 29)])),
            (
                "a read from the future",
                vec![hit(1, 0, 9), write(1, 10, 19)],
            ),
            (
                "two concurrent writes, seen in both orders by two readers",
                vec![
                    write(1, 0, 100),
                    write(2, 0, 100),
                    hit(1, 10, 19),
                    hit(2, 20, 29),
                    hit(2, 11, 18),
                    hit(1, 21, 28),
                ],
            ),
            (
                "a value that comes back after it was deleted",
                vec![write(1, 0, 9), delete(10, 19), hit(1, 20, 29)],
            ),
            (
                "a value that comes back after it was seen deleted",
                vec![write(1, 0, 9), delete(10, 40), miss(15, 19), hit(1, 20, 29)],
            ),
            (
                "a miss after an acknowledged write",
                vec![write(1, 0, 9), miss(10, 19)],
            ),
            (
                "a miss after a hit, while the write still runs",
                vec![write(1, 0, 99), hit(1, 10, 19), miss(20, 29)],
            ),
            (
                "a write of unknown outcome that takes effect twice",
                vec![
                    write(1, 0, 9).unknown(),
                    hit(1, 10, 19),
                    write(2, 20, 29),
                    hit(2, 30, 39),
                    hit(1, 40, 49),
                ],
            ),
            (
                "a write of unknown outcome, seen before it began",
                vec![hit(1, 0, 9), write(1, 10, 19).unknown()],
            ),
            (
                "a rejected write that is seen",
                vec![write(1, 0, 9).failed(), hit(1, 10, 19)],
            ),
            (
                "the URIs of one push changed one after the other",
                vec![
                    write(1, 0, 9),
                    write(2, 10, 60),
                    hit(2, 20, 29).uri(0),
                    hit(1, 30, 39).uri(1),
                ],
            ),
            (
                "two leaders, each with readers of its own",
                vec![
                    write(1, 0, 9),
                    write(2, 0, 9),
                    hit(1, 10, 19),
                    hit(2, 20, 29),
                    hit(1, 30, 39),
                ],
            ),
            (
                "an acknowledged write that nobody ever sees",
                vec![
                    write(1, 0, 9),
                    write(2, 10, 19),
                    hit(1, 25, 29),
                    hit(1, 35, 39),
                ],
            ),
            (
                "a miss after an unknown write was seen",
                vec![write(1, 0, 9).unknown(), hit(1, 20, 29), miss(30, 39)],
            ),
        ] {
            assert_all_methods_agree(&history, false, what);
        }
    }

    #[test]
    #[ignore = "slow"]
    fn linearizable_histories_are_accepted() {
        for (what, history) in [
            ("nothing", vec![]),
            ("only misses", vec![miss(0, 9), miss(10, 19)]),
            (
                "a read of either of two concurrent writes",
                vec![write(1, 0, 20), write(2, 0, 20), hit(2, 30, 39)],
            ),
            (
                "a miss and a hit while a write runs",
                vec![
                    write(1, 10, 50),
                    miss(15, 20),
                    hit(1, 15, 20),
                    hit(1, 30, 40),
                ],
            ),
            (
                "an unknown write that takes effect late",
                vec![
                    write(1, 0, 9).unknown(),
                    miss(20, 29),
                    write(2, 30, 39),
                    hit(2, 40, 49),
                    hit(1, 50, 59),
                ],
            ),
            (
                "an unknown write that never takes effect",
                vec![write(1, 0, 9), write(2, 10, 19).unknown(), hit(1, 20, 29)],
            ),
            (
                "times that are equal are concurrent",
                vec![write(1, 0, 10), miss(10, 20)],
            ),
            (
                "a delete of unknown outcome",
                vec![
                    write(1, 0, 9),
                    delete(10, 19).unknown(),
                    hit(1, 20, 29),
                    miss(30, 39),
                ],
            ),
            (
                "an unanswered read",
                vec![write(1, 0, 9), miss(10, 19).unknown()],
            ),
        ] {
            assert_all_methods_agree(&history, true, what);
        }
    }

    #[test]
    #[ignore = "slow"]
    fn histories_of_a_correct_register_are_accepted() {
        for seed in 0..300 {
            let mut rng = SmallRng::seed_from_u64(seed);
            let shape = Shape {
                keys: rng.random_range(1..=3),
                clients: rng.random_range(1..=7),
                rounds: rng.random_range(1..=30),
                unknown: rng.random_range(0..20),
                // Many unknown deletes are more than the search is made for.
                deletes: if seed % 3 == 0 { 5 } else { 0 },
            };
            let history = simulate(shape, &mut rng);
            let verdict = check(&history);
            let violation = verdict.violations.first();
            assert!(violation.is_none(), "seed {seed}: {}", violation.unwrap());
            assert!(verdict.undecided.is_empty(), "seed {seed}: {shape:?}");
        }
    }

    /// On histories that are small enough to try every order, neither sorting nor searching gives a
    /// false positive or a false negative.
    #[test]
    #[ignore = "slow"]
    fn verdicts_match_a_brute_force_search() {
        let mut good = 0;
        let mut bad = 0;
        for seed in 0..6_000 {
            let mut rng = SmallRng::seed_from_u64(seed);
            let shape = Shape {
                keys: 1,
                clients: rng.random_range(2..5),
                rounds: 2,
                unknown: 20,
                deletes: if seed % 2 == 0 { 15 } else { 0 },
            };
            let mut history = simulate(shape, &mut rng);
            for _ in 0..rng.random_range(0..5) {
                corrupt(&mut history, &mut rng);
            }
            let expected = is_possible(&history);
            assert_all_methods_agree(&history, expected, &format!("seed {seed}: {history:?}"));
            *if expected { &mut good } else { &mut bad } += 1;
        }
        assert!(good > 500 && bad > 500, "{good} good, {bad} bad");
    }

    /// The operations that an explanation lists are contradictory without the rest of the history.
    #[test]
    #[ignore = "slow"]
    fn an_explanation_is_self_contained() {
        let mut explained = 0;
        for seed in 0..400 {
            let mut rng = SmallRng::seed_from_u64(seed);
            let shape = Shape {
                keys: 1,
                clients: 4,
                rounds: 25,
                unknown: 3,
                deletes: 0,
            };
            let mut history = simulate(shape, &mut rng);
            corrupt(&mut history, &mut rng);
            let verdict = check(&history);
            let Some(violation) = verdict.violations.first() else {
                continue;
            };
            let mut listed = violation.because.clone();
            listed.push(violation.impossible);
            assert!(listed.len() <= 6, "{violation}");
            assert!(!is_possible(&listed), "seed {seed}: {violation}");
            assert!(violation.to_string().contains("impossible: process"));
            explained += 1;
        }
        assert!(explained > 40, "{explained}");
    }
}

mod long {
    use super::*;

    /// A large history is checked completely. The duration is printed but not asserted.
    #[test]
    #[ignore = "long"]
    fn a_large_history_is_checked_completely() {
        let shape = Shape {
            keys: 2_000,
            clients: 8,
            rounds: 62,
            unknown: 1,
            deletes: 0,
        };
        let mut history = simulate(shape, &mut SmallRng::seed_from_u64(1));
        check(&history).ensure_passed().unwrap();
        let stale = history
            .iter()
            .rposition(|op| op.kind == Kind::Read)
            .unwrap();
        history[stale].value = u64::MAX;
        assert_eq!(check(&history).violations.len(), 1);
    }
}
