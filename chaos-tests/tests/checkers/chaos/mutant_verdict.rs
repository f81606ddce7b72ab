//! Protects: a mutant counts as caught only if its own checker fails.

use weir_chaos_tests::chaos::{cli::mutants::verdict, run::Report};

#[test]
fn a_mutant_is_caught_only_if_it_is_reached_and_its_checker_fails() {
    let is_caught = |problem: &str, is_reached| {
        let report = Report {
            problems: vec![problem.into()],
            ..Report::default()
        };
        verdict(&report, is_reached, "refs").is_ok()
    };
    let good = "refs: 1 keys have a violation";
    assert!(is_caught(good, true));
    assert!(!is_caught(good, false));
    assert!(!is_caught("the run: n1 ended early", true));
    assert!(!is_caught("availability: refs: nobody answered", true));
    assert!(!is_caught("refsx: 1 keys", true));
    assert!(verdict(&Report::default(), true, "refs").is_err());
}
