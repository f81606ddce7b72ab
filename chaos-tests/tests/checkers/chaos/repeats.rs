//! Protects: a failed run is never repeated.

use weir_chaos_tests::chaos::{
    cli::workers::repeat_while_inconclusive,
    run::Verdict::{self, *},
};

#[test]
fn only_inconclusive_runs_are_repeated_and_only_twice() {
    let last = |verdicts: &[Verdict]| {
        let mut runs = verdicts.iter().copied();
        let mut run = || runs.next().unwrap();
        repeat_while_inconclusive(run(), |verdict| *verdict, |_| run())
    };
    assert_eq!(last(&[Failed, Passed]), Failed);
    assert_eq!(last(&[Inconclusive, Failed, Passed]), Failed);
    assert_eq!(last(&[Inconclusive, Inconclusive, Passed]), Passed);
    assert_eq!(last(&[Inconclusive; 3]), Inconclusive);
}
