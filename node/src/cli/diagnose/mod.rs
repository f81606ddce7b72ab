//! The commands that show the health of a cluster or a node.

mod fsck;
mod scrub;
mod status;
mod support;
mod tail;

pub(super) use self::{fsck::Fsck, scrub::Scrub, status::Status, support::Support, tail::Tail};
