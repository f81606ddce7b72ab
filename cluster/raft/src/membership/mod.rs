//! Raft membership: which nodes participate, which of them vote, and which one leads.
//!
//! The policy is in [`weir_metadata::membership`]. This module executes it.

pub(crate) mod addresses;
pub(crate) mod audit;
pub(crate) mod check_in;
pub(crate) mod comparison;
pub(crate) mod contact;
mod follower;
pub(crate) mod gate;
mod handover;
pub(crate) mod leader_liveness;
pub(crate) mod reach;
pub(crate) mod reconciler;
pub(crate) mod search;
