//! Drills of the routes: real builds reach a cluster through one address while a node fails, or
//! while an operator restarts nodes and changes the members.
//!
//! Each build pushes or pulls one file over a link of limited rate. Its time counts from the moment
//! at which a node has transferred a part of the file, which is also when a fault strikes. That
//! leaves out the start of the tool, whose duration varies more than a failover takes. The delay is
//! the difference from the same time without an event.

mod builder;
mod event;
mod execute;
mod outcome;
mod probe;

pub use self::{
    event::{Client, Event},
    execute::{Plan, run},
    outcome::{Outcome, Table},
};
