//! Mutation testing: known bugs, each of which has to make its tests fail.
//!
//! ```text
//!  chaos-tests/mutants/*.toml ──► copy of the sources ──► one build ──► each test, without
//!  (table, fit)                   with all edits (copy)   (suites)      and with its mutant
//! ```
//!
//! One build contains all mutants. The edited code calls `crate::mutant("Name")`, which returns
//! `true` only in a process whose environment names that mutant ([`VARIABLE`]). A separate build
//! for each mutant would take minutes per mutant instead of seconds.

pub mod copy;
pub mod fit;
pub mod suites;
#[cfg(test)]
mod switch;
pub mod table;

/// Environment variable that enables a mutant in a program built from the copy.
pub const VARIABLE: &str = "WEIR_MUTANT";

/// Returns the message that a process prints when it reaches its mutant.
#[must_use]
pub fn reached(name: &str) -> String {
    format!("mutant reached: {name}")
}

#[cfg(test)]
mod tests {
    use super::{suites::TestProgram, *};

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
        let probe = "chaos::mutants::tests::probe";
        let run = |name: &str| own.run(probe, &[(VARIABLE, name.into())]).unwrap();
        let (on, other) = (run("Probe"), run("Another"));
        assert!(!on.has_passed && on.output.contains(&reached("Probe")));
        assert!(other.has_passed && !other.output.contains("mutant reached"));
        let error = own.run("chaos::mutants::tests::none", &[]).err().unwrap();
        assert!(error.to_string().contains("there is no test"), "{error}");
    }
}
