//! The `chaos` program, which combines a fleet, workloads, faults and checkers.
//!
//! ```text
//!  cli ── the command line
//!    ├── scenario ── the table of scenarios; run ── executes one and reports the result
//!    ├── drill ── one partial failure under real builds, and its cost to users
//!    ├── histories ── random sequences of operator commands and faults, against a model
//!    ├── life ── years of one cluster in stepped time, and what age costs
//!    └── mutants ── known bugs, each of which a test must catch
//! ```

pub mod cli;
pub mod drill;
pub mod histories;
pub mod life;
pub mod mutants;
pub mod run;
pub mod scenario;
