//! The clock for retention: a Unix time that the clocks of a majority of voters have reached.
//!
//! Expiry cannot be undone, because refs are removed and their blobs evicted. The tempting
//! alternative, the leader's own clock, would expire every timed pin and rule as soon as one
//! machine is set to the wrong year. A clock that is behind only delays expiry.
//!
//! Cluster time ([`weir_metadata::consensus::Consensus::now`]) is not strict enough for this. It must
//! never fail or wait, so it is the median of the clocks that the leader has seen so far. With five
//! voters, two of them down and two ahead, it is ahead. This clock needs fresh responses from a
//! majority, uses the earliest, and fails without them.

use std::sync::Arc;

use futures::{StreamExt, stream::FuturesUnordered};
use weir_core::{Error, NodeId, clock::WallClock};

use crate::peer::Peers;

/// Number of seconds by which the local clock may be ahead before a warning is logged. That is far
/// more than the skew between machines that run NTP.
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

    /// Returns the local clock's unchecked time. Use it only for scheduling.
    pub(super) fn own(&self) -> u64 {
        (self.own)()
    }

    /// Returns the earliest time among the first majority of voters that respond.
    ///
    /// Fails with a voter's error if no majority responds.
    pub(super) async fn now(&self, voters: &[NodeId]) -> Result<u64, Error> {
        let own = self.own();
        let peers = &self.peers;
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
