//! Protects: a test runs with exactly the mutant that is named, and reports reaching it.

use weir_chaos_tests::chaos::mutants::{VARIABLE, reached, suites::TestProgram};

use crate::switch;

/// Fails if its mutant is enabled. The next test runs it that way.
#[test]
fn probe() {
    assert!(!switch::mutant("Probe"));
}

#[test]
fn only_the_named_mutant_is_enabled_and_reports_being_reached() {
    let own = TestProgram {
        program: std::env::current_exe().unwrap(),
        dir: env!("CARGO_MANIFEST_DIR").into(),
    };
    let probe = "chaos::mutant_switch::probe";
    let run = |name: &str| own.run(probe, &[(VARIABLE, name.into())]).unwrap();
    let on = run("Probe");
    let other = run("Another");
    assert!(!on.has_passed && on.output.contains(&reached("Probe")));
    assert!(other.has_passed && !other.output.contains("mutant reached"));
    let error = own.run("chaos::mutant_switch::none", &[]).err().unwrap();
    assert!(error.to_string().contains("there is no test"), "{error}");
}
