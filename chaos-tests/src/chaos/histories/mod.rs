//! Operator histories: random sequences of what the manual offers, and of faults, on real nodes
//! and a real bucket.
//!
//! ```text
//!  generator ── draws a history from a seed
//!  history, step ── a history and its steps, as values and as text
//!  releases ── the releases, their builds and their files
//!  model ── which steps are possible, and what Weir has promised so far. Pure
//!  operator ── performs the steps, and checks the promises
//!  run ── one history in a trial; failure ── its kinds of failure
//!  shrink ── removes steps while the failure stays
//! ```
//!
//! A seed fixes the steps, but not their timing against the background work of the nodes.

mod failure;
mod generator;
mod history;
mod model;
mod operator;
mod releases;
mod run;
mod shrink;
mod step;

pub(super) use self::operator::buildstream::Builder;
pub use self::{
    failure::{Failure, Kind},
    generator::generate,
    history::History,
    run::{Played, play},
    shrink::shrink,
};
