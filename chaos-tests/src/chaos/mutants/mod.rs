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
pub mod table;

/// Environment variable that enables a mutant in a program built from the copy.
pub const VARIABLE: &str = "WEIR_MUTANT";

/// Returns the message that a process prints when it reaches its mutant.
#[must_use]
pub fn reached(name: &str) -> String {
    format!("mutant reached: {name}")
}
