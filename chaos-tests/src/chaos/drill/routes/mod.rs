//! Route drills, in which real builds reach a cluster through one address while a node fails, or
//! while an operator restarts nodes and changes the membership.
//!
//! Each build pushes or pulls one file over a rate-limited link. Timing starts when a node has
//! transferred part of the file, which is also when a fault is injected. This excludes the tool's
//! startup, whose duration varies by more than a failover takes. The delay is the difference from
//! the same measurement without an event.

mod builder;
mod event;
mod execute;
pub mod outcome;
mod probe;

pub use self::{
    event::{Client, Event},
    execute::{Plan, run},
    outcome::{Outcome, Table},
};
