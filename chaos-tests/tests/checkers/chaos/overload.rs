//! Protects: an overloaded machine excuses only time limits.

use weir_chaos_tests::chaos::run::report::{Report, Verdict};

#[test]
fn an_overloaded_run_never_passes_and_excuses_only_time_limits() {
    let verdict = |overload, problems: &[&str]| {
        let problems = problems.iter().map(ToString::to_string).collect();
        Report {
            problems,
            overload,
            ..Report::default()
        }
        .verdict()
    };
    let late = [
        "availability: no read for 30 s",
        "the run: elections: 9 in one step",
    ];
    assert_eq!(verdict(None, &[]), Verdict::Passed);
    assert_eq!(verdict(None, &late), Verdict::Failed);
    assert_eq!(verdict(Some(5.0), &[]), Verdict::Inconclusive);
    assert_eq!(verdict(Some(5.0), &late), Verdict::Inconclusive);
    for violation in ["refs: 1 keys have a violation", "the run: n1 ended early"] {
        assert_eq!(verdict(Some(5.0), &[late[0], violation]), Verdict::Failed);
    }
}
