//! Operator histories: random sequences of documented operations and faults, run against real
//! nodes and a real bucket.
//!
//! ```text
//!  generator ── generates a history from a seed
//!  history, step ── a history and its steps, as values and as text
//!  releases ── the releases, their builds and their files
//!  model ── which steps are possible, and what Weir has guaranteed so far
//!  operator ── performs the steps, and checks the guarantees
//!  run ── runs one history in a trial
//!  failure ── the ways in which a history fails
//!  shrink ── removes steps while the history still fails
//! ```
//!
//! A seed fixes the steps, but not their timing relative to the background work of the nodes.
//!
//! When a command is rejected, the simulated operator follows the advice in its error. Clients also
//! push failed builds and differing rebuilds, and a leaked token pushes bad builds, which the
//! operator reverts. In every third history, hours to months pass in stepped time. In every fourth,
//! merge requests push to an instance with a fallback. In every fifth, a proxy holds back a request
//! to the bucket while a node or the bucket fails. Real BuildStream builds and pulls a release in
//! about one history in seven. Each history ends by collecting garbage, filling the stores, and
//! restoring from the bucket alone.

mod failure;
mod generator;
pub mod history;
pub mod model;
mod operator;
pub mod releases;
mod run;
mod shrink;
pub mod step;

pub(super) use self::operator::buildstream::Builder;
pub(crate) use self::shrink::shrink;
pub use self::{
    failure::{Failure, Kind},
    generator::generate,
    history::History,
    run::{Played, play},
};
