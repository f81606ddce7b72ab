//! The checks of a running cluster.

mod agreement;
mod availability;
mod bounds;
mod convergence;
mod heap;
mod honesty;
mod levels;
mod logs;
mod pace;
mod replicas;
