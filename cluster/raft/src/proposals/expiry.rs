//! Expires the request ids of proposals that no node will resend.
//!
//! The window of request ids is sized for the highest rate of pushes. Without an expiry, a quiet
//! cluster would collect them for years: in memory, in the ref store and in every snapshot.
//!
//! A node resends a proposal only while its caller waits. Time alone does not prove that it has
//! given up, because its machine may be suspended. So an id also stays until every node has
//! received the log well beyond it.

use std::{mem, sync::Arc, time::Duration};

use weir_metadata::{Command, consensus::Consensus};

use crate::consensus::RaftConsensus;

/// Interval between expiries, and the minimum age of an expired id. It is far above the highest
/// value of `refs.patience`.
const INTERVAL: Duration = Duration::from_secs(600);

/// Number of entries whose ids stay although they are old enough.
const MARGIN_ENTRIES: u64 = 1_024;

/// Minimum number of entries in one expiry. An idle cluster therefore writes none.
const MIN_EXPIRED_ENTRIES: u64 = 256;

/// Proposes expiries whenever this node is the leader.
pub(crate) async fn run(this: Arc<RaftConsensus>) {
    let mut applied = 0;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let old = mem::replace(&mut applied, *this.machine.applied().borrow());
        // Only a leader has these figures.
        let received = this.metrics().replication.into_iter().flatten();
        let received = received.map(|(_, last)| last.map_or(0, |last| last.index));
        let first = this.machine.state().borrow().first_request;
        if let Some(before) = next_start(first, old, received)
            && let Err(error) = this.propose(Command::ExpireRequests { before }).await
        {
            tracing::debug!(%error, "cannot expire request ids yet");
        }
    }
}

/// Returns the index to which the start of the window should move from `first`. The entries up to
/// `old` are old enough, and `received` has the last index that each node has received.
fn next_start(first: u64, old: u64, received: impl IntoIterator<Item = u64>) -> Option<u64> {
    let slowest = received.into_iter().min()?;
    let start = old.min(slowest).checked_sub(MARGIN_ENTRIES)?;
    (start.saturating_sub(first) >= MIN_EXPIRED_ENTRIES).then_some(start)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_old_requests_that_every_node_has_passed_expire() {
        assert_eq!(next_start(0, 5_024, [9_000, 9_000]), Some(4_000));
        assert_eq!(next_start(0, 5_024, [9_000, 3_024]), Some(2_000));
        assert_eq!(next_start(0, 5_024, [9_000, 0]), None, "a silent node");
        assert_eq!(next_start(0, 5_024, []), None, "a follower");
        assert_eq!(next_start(4_000, 5_025, [5_025]), None, "an idle cluster");
    }
}
