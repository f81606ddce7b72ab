//! Proves that the harness's checkers can fail, by giving each one results that it must reject.
//!
//! These are not unit tests, because the harness would then be compiled a second time.

mod chaos;
mod invariants;
mod operations;
mod oracle;
mod panics;
/// The switch that `chaos mutants` adds to each mutated crate.
#[path = "../../src/chaos/mutants/switch.rs"]
mod switch;
mod tree;
mod trials;
mod workloads;
