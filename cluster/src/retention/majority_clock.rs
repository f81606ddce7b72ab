//! Time of retention: a Unix second that the clocks of a majority of voters have reached.
//!
//! An end by time cannot be taken back: refs are removed, and their blobs evicted. The tempting
//! alternative, the leader's own clock, would end every timed pin and rule as soon as one machine
//! has the wrong year. A clock that is behind only delays the end.

use futures::{StreamExt, stream::FuturesUnordered};

use crate::{Error, NodeId, peer::Peers};

/// Seconds that the own clock may be ahead without a warning: far more than between machines that
/// run NTP.
const TOLERATED_SECONDS: u64 = 300;

/// The earliest clock of the first majority that answers; `own` is that of this node.
///
/// Fails with the error of a voter if no majority answers.
pub(super) async fn majority_time(
    me: NodeId,
    own: u64,
    voters: &[NodeId],
    peers: &dyn Peers,
) -> Result<u64, Error> {
    let others = voters.iter().filter(|voter| **voter != me);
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
            "the clock of this node is ahead of another voter's; retention goes by the earlier \
             one; set both by NTP"
        );
    }
    Ok(earliest)
}
