//! Raft membership: which nodes take part, which of them vote, and who leads.
//!
//! Policy is [`weir_state::membership`]; here it is carried out.

pub(crate) mod addresses;
pub(crate) mod check_in;
pub(crate) mod comparison;
pub(crate) mod contact;
mod follower;
pub(crate) mod gate;
mod handover;
pub(crate) mod leader_liveness;
pub(crate) mod reconciler;
pub(crate) mod search;
