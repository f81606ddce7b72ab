//! Whether a node's state is recent enough to serve clients from (guarantee P8).
//!
//! A node that is cut off learns of no revocation, revert or purge. So it serves only for
//! [`LIFETIME`] after the start of its last successful read barrier. A command that withdraws
//! something can then wait out a node that it cannot reach. Both sides measure that time on their
//! own monotonic clocks, and a node that has just started has no confirmation.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;
use weir_core::NodeId;

use crate::{ClusterState, ReadMode};

/// How long a confirmation by a quorum lets a node serve clients.
pub const LIFETIME: Duration = Duration::from_secs(60);

/// What a node knows about the age of its state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Freshness {
    /// A quorum has confirmed the state recently, or the settings do not ask for that.
    Current,
    /// The node is the only member, so nothing is acknowledged without it.
    Alone,
    /// The node gives clients only misses.
    Expired,
    /// The confirmation has expired, but an operator has told the node to serve what it has.
    Waived,
}

/// The latest confirmation of this node's state. Clones share it.
#[derive(Clone, Default)]
pub struct Confirmation(Arc<Mutex<Latest>>);

#[derive(Clone, Copy, Default)]
struct Latest {
    at: Option<Instant>,
    is_waived: bool,
}

impl Confirmation {
    /// Records that this node has everything that was acknowledged before `began`. That ends a waiver.
    pub fn record(&self, began: Instant) {
        *self.0.lock() = Latest {
            at: Some(began),
            is_waived: false,
        };
    }

    /// Lets this node serve until its next confirmation, however long that takes.
    pub fn waive(&self) {
        self.0.lock().is_waived = true;
    }

    #[must_use]
    pub fn freshness(&self, me: NodeId, state: &ClusterState) -> Freshness {
        let Latest { at, is_waived } = *self.0.lock();
        let is_alone = state.members.keys().eq([&me]);
        match at {
            // Before its first barrier, a node may not have replayed its own log.
            Some(_) if is_alone => Freshness::Alone,
            _ if is_alone || state.settings.ref_reads == ReadMode::Available => Freshness::Current,
            _ if is_waived => Freshness::Waived,
            Some(at) if at.elapsed() < LIFETIME => Freshness::Current,
            _ => Freshness::Expired,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::member;

    #[tokio::test(start_paused = true)]
    async fn a_node_serves_for_a_minute_after_a_confirmation_and_not_before_the_first() {
        let confirmation = Confirmation::default();
        let members = [1, 2].map(|number| (NodeId(number), member(number)));
        let mut state = ClusterState {
            members: members.into(),
            ..ClusterState::default()
        };
        let freshness = |state: &ClusterState| confirmation.freshness(NodeId(1), state);
        assert_eq!(freshness(&state), Freshness::Expired);
        confirmation.waive();
        assert_eq!(freshness(&state), Freshness::Waived);
        confirmation.record(Instant::now());
        tokio::time::advance(LIFETIME - Duration::from_millis(1)).await;
        assert_eq!(freshness(&state), Freshness::Current);
        tokio::time::advance(Duration::from_millis(1)).await;
        assert_eq!(
            freshness(&state),
            Freshness::Expired,
            "the waiver has ended"
        );

        let mut available = state.clone();
        available.settings.ref_reads = ReadMode::Available;
        assert_eq!(freshness(&available), Freshness::Current);
        state.members.remove(&NodeId(2));
        assert_eq!(freshness(&state), Freshness::Alone);
    }
}
