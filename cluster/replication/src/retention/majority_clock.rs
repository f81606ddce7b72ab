//! Time of retention: a Unix second that the clocks of a majority of voters have reached.
//!
//! An end by time cannot be taken back: refs are removed, and their blobs evicted. The tempting
//! alternative, the leader's own clock, would end every timed pin and rule as soon as one machine
//! has the wrong year. A clock that is behind only delays the end.
//!
//! Cluster time ([`weir_state::consensus::Consensus::now`]) is weaker, and
//! cannot replace this. It must never fail or wait, so it is the median of the clocks that the
//! leader has heard so far: with five voters, two of them down and two ahead, it is ahead. This
//! clock needs current responses from a majority, takes the earliest, and fails without them.

use std::sync::Arc;

use futures::{StreamExt, stream::FuturesUnordered};
use weir_core::{Error, NodeId, clock::WallClock};

use crate::peer::Peers;

/// Seconds that the own clock may be ahead without a warning: far more than between machines that
/// run NTP.
const TOLERATED_SECONDS: u64 = 300;

/// This node's clock, checked against those of the other voters.
pub(super) struct MajorityClock {
    me: NodeId,
    own: WallClock,
    peers: Arc<dyn Peers>,
}

impl MajorityClock {
    pub(super) fn new(me: NodeId, own: WallClock, peers: Arc<dyn Peers>) -> Self {
        Self { me, own, peers }
    }

    /// This node's clock alone. Only for scheduling.
    pub(super) fn own(&self) -> u64 {
        (self.own)()
    }

    /// The earliest clock of the first majority that responds.
    ///
    /// Fails with the error of a voter if no majority responds.
    pub(super) async fn now(&self, voters: &[NodeId]) -> Result<u64, Error> {
        let (own, peers) = (self.own(), &self.peers);
        let others = voters.iter().filter(|voter| **voter != self.me);
        let mut reports: FuturesUnordered<_> = others.map(|voter| peers.report(*voter)).collect();
        let mut awaited = voters.len() / 2;
        let mut earliest = own;
        while awaited > 0
            && let Some(report) = reports.next().await
        {
            match report {
                Ok(report) => {
                    earliest = earliest.min(report.unix_seconds);
                    awaited -= 1;
                }
                Err(error) if reports.len() < awaited => return Err(error),
                Err(_) => {}
            }
        }
        let seconds = own - earliest;
        if seconds > TOLERATED_SECONDS {
            tracing::warn!(
                seconds,
                "the clock of this node is ahead of another voter's; retention uses the earlier \
                 one; synchronize both with NTP"
            );
        }
        Ok(earliest)
    }
}
